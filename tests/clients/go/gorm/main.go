// A typical GORM application: migrate, insert, query, update, migrate again. Usage: gorm PORT
package main

import (
	"errors"
	"fmt"
	"os"
	"reflect"
	"sync"
	"time"

	"gorm.io/driver/mysql"
	"gorm.io/gorm"
	"gorm.io/gorm/clause"
	"gorm.io/gorm/logger"
)

type Customer struct {
	gorm.Model
	Email  string   `gorm:"uniqueIndex;size:120"`
	Name   string   `gorm:"index:by_name,length:10;comment:as it is written on parcels"`
	Orders []Order  `gorm:"constraint:OnUpdate:CASCADE,OnDelete:CASCADE"`
	Groups []*Group `gorm:"many2many:members"`
}

type Group struct {
	ID   uint
	Name string `gorm:"unique;size:40"`
}

type Order struct {
	ID         uint64
	CustomerID uint `gorm:"not null"`
	Customer   Customer
	Total      float64        `gorm:"type:decimal(12,2);check:total_is_not_negative,total >= 0"`
	Properties map[string]any `gorm:"type:json;serializer:json"`
	At         time.Time      `gorm:"precision:6"`
}

// OrderLater is the orders table in a later schema version.
type OrderLater struct {
	ID    uint64
	Total float64 `gorm:"type:decimal(16,4);index"`
	Note  string  `gorm:"type:text"`
	Paid  bool    `gorm:"default:true;not null"`
}

func (OrderLater) TableName() string { return "orders" }

func must(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func check(got, expected any, what string) {
	if !reflect.DeepEqual(got, expected) {
		must(fmt.Errorf("%s: got %#v, expected %#v", what, got, expected))
	}
}

func open(port string) *gorm.DB {
	config := &gorm.Config{Logger: logger.Discard, TranslateError: true}
	server := "root@tcp(127.0.0.1:" + port + ")/"
	db, err := gorm.Open(mysql.Open(server), config)
	must(err)
	must(db.Exec("DROP DATABASE IF EXISTS gorm_shop").Error)
	must(db.Exec("CREATE DATABASE gorm_shop").Error)
	db, err = gorm.Open(mysql.Open(server+"gorm_shop?parseTime=true&loc=UTC&charset=utf8mb4"), config)
	must(err)
	return db
}

func populate(db *gorm.DB) {
	friends := Group{Name: "friends"}
	for i, name := range []string{"Ada", "Bob", "Eve"} {
		customer := Customer{Email: name + "@example.com", Name: name, Groups: []*Group{&friends}}
		for k := 0; k <= i; k++ {
			at := time.Date(2024, 2, 29, 12, 0, k, 123456000, time.UTC)
			properties := map[string]any{"gift": k == 1, "tags": []any{"a", "b"}}
			customer.Orders = append(customer.Orders, Order{Total: float64(k) + 0.25, At: at, Properties: properties})
		}
		must(db.Create(&customer).Error)
	}
}

func runQueries(db *gorm.DB) {
	var eve Customer
	must(db.Preload("Orders").Preload("Groups").Joins("JOIN members ON members.customer_id = customers.id").
		First(&eve, "name = ?", "eve").Error)
	check(len(eve.Orders), 3, "orders")
	check(eve.Orders[2].At, time.Date(2024, 2, 29, 12, 0, 2, 123456000, time.UTC), "microseconds")
	check(eve.Orders[1].Properties, map[string]any{"gift": true, "tags": []any{"a", "b"}}, "a document")
	check(eve.Groups[0].Name, "friends", "a group")

	type sum struct {
		Name  string
		Total float64
	}
	var sums []sum
	must(db.Model(&Order{}).Select("name, SUM(total) AS total").Joins("JOIN customers c ON c.id = customer_id").
		Group("name").Having("SUM(total) > ?", 1).Order("total DESC").Find(&sums).Error)
	check(sums, []sum{{"Eve", 3.75}, {"Bob", 1.5}}, "sums")
	var gifts int64
	must(db.Model(&Order{}).Where("JSON_EXTRACT(properties, '$.gift') = true").Count(&gifts).Error)
	check(gifts, int64(2), "gifts")
	var places []int
	must(db.Raw("SELECT RANK() OVER (PARTITION BY customer_id ORDER BY total DESC) FROM orders ORDER BY id").Scan(&places).Error)
	check(places, []int{1, 2, 1, 3, 2, 1}, "ranks")
}

func change(db *gorm.DB) {
	err := db.Create(&Customer{Email: "ADA@example.com"}).Error
	check(errors.Is(err, gorm.ErrDuplicatedKey), true, "a second Ada")
	err = db.Create(&Order{CustomerID: 1000, At: time.Now()}).Error
	check(errors.Is(err, gorm.ErrForeignKeyViolated), true, "an order of nobody")
	check(db.Model(&Order{}).Where("id = 1").Update("total", -1).Error != nil, true, "a negative total is refused")

	again := Customer{Email: "ada@example.com", Name: "Ada L."}
	must(db.Clauses(clause.OnConflict{DoUpdates: clause.AssignmentColumns([]string{"name"})}).Create(&again).Error)
	must(db.Transaction(func(tx *gorm.DB) error {
		_ = tx.Transaction(func(inner *gorm.DB) error {
			must(inner.Delete(&Customer{}, 1).Error)
			return errors.New("undone to the savepoint")
		})
		return tx.Model(&Customer{}).Where("id = ?", 2).Update("name", "Robert").Error
	}))
	var names []string
	must(db.Model(&Customer{}).Order("id").Pluck("name", &names).Error)
	check(names, []string{"Ada L.", "Robert", "Eve"}, "names")

	var workers sync.WaitGroup
	for range 8 {
		workers.Go(func() {
			for range 10 {
				must(db.Transaction(func(tx *gorm.DB) error {
					var order Order
					must(tx.Clauses(clause.Locking{Strength: "UPDATE"}).First(&order, 1).Error)
					return tx.Model(&order).Update("total", order.Total+1).Error
				}))
			}
		})
	}
	workers.Wait()
	var total float64
	must(db.Model(&Order{}).Where("id = 1").Pluck("total", &total).Error)
	check(total, 80.25, "sum of eight workers")
}

func main() {
	db := open(os.Args[1])
	must(db.AutoMigrate(&Group{}, &Customer{}, &Order{}))
	populate(db)
	runQueries(db)
	change(db)
	must(db.AutoMigrate(&Group{}, &Customer{}, &Order{})) // no-op

	must(db.AutoMigrate(&OrderLater{}))
	later := OrderLater{ID: 2}
	must(db.First(&later).Error)
	check(later, OrderLater{ID: 2, Total: 0.25, Paid: true}, "an order after the second migration")
	must(db.Migrator().RenameColumn(&OrderLater{}, "note", "remark"))
	columns, err := db.Migrator().ColumnTypes(&OrderLater{})
	must(err)
	check(columns[len(columns)-2].Name(), "remark", "a renamed column")
	must(db.Model(&Customer{Model: gorm.Model{ID: 3}}).Association("Groups").Clear())
	must(db.Unscoped().Delete(&Customer{}, 3).Error)
	var orders int64
	must(db.Model(&Order{}).Count(&orders).Error)
	check(orders, int64(3), "orders go with their customer")
	must(db.Migrator().DropTable("members", &Order{}, &Customer{}, &Group{}))
}
