# A typical ActiveRecord application: migrate, insert, query, update, revert the migrations.
# Usage: shop.rb PORT

require "active_record"
require "logger"

server = { adapter: "mysql2", host: "127.0.0.1", port: ARGV[0].to_i, username: "root", encoding: "utf8mb4" }
ActiveRecord::Base.establish_connection(server)
ActiveRecord::Base.connection.recreate_database("rails_shop", charset: "utf8mb4")
ActiveRecord::Base.establish_connection(server.merge(database: "rails_shop", pool: 8))
ActiveRecord::Migration.verbose = false

def check(got, expected, what)
  abort "#{what}: got #{got.inspect}, expected #{expected.inspect}" unless got == expected
end

class CreateShop < ActiveRecord::Migration[6.1]
  def change
    create_table :customers do |t|
      t.string :email, null: false, index: { unique: true }
      t.string :name, limit: 60
      t.integer :orders_count, default: 0, null: false
      t.timestamps
    end
    create_table :items, comment: "what is sold" do |t|
      t.string :name, null: false
      t.decimal :price, precision: 10, scale: 2, default: 0
      t.json :properties
      t.virtual :label, type: :string, as: "concat(name, ' (', price, ')')", stored: true
      t.check_constraint "price >= 0", name: "price_is_not_negative"
      t.index :price
    end
    create_table :orders do |t|
      t.references :customer, null: false, foreign_key: { on_delete: :cascade }
      t.integer :state, default: 0
      t.datetime :sent_at, precision: 6
      t.integer :lock_version
    end
    create_table :lines, id: false, primary_key: %i[order_id item_id] do |t|
      t.references :order, foreign_key: { on_delete: :cascade }
      t.references :item, foreign_key: true
      t.integer :pieces, unsigned: true
    end
  end
end

class ChangeShop < ActiveRecord::Migration[6.1]
  def change
    add_column :items, :stock, :bigint, default: 7, null: false
    rename_column :customers, :name, :full_name
    add_index :customers, %i[full_name email], length: { full_name: 10 }
    reversible do |way|
      way.up { change_column :items, :name, :string, limit: 300 }
      way.down { change_column :items, :name, :string, limit: 255 }
    end
    rename_table :lines, :order_lines
    change_column_null :customers, :full_name, false, "nobody"
  end
end

class Customer < ActiveRecord::Base
  has_many :orders
  validates :email, uniqueness: { case_sensitive: false }
end

class Item < ActiveRecord::Base; end

class Order < ActiveRecord::Base
  belongs_to :customer, counter_cache: true
  enum state: { fresh: 0, paid: 1, sent: 2 }
end

CreateShop.new.migrate(:up)
ada = Customer.create!(email: "ada@example.com", name: "Ada 😀")
check Customer.new(email: "ADA@example.com").valid?, false, "an address in capitals"
bob = Customer.create!(email: "bob@example.com", name: "Bob")
now = Time.at(1_700_000_000, 123_456, :usec).utc
10.times { |i| (i.even? ? ada : bob).orders.create!(state: i % 3, sent_at: now + i) }
Item.insert_all((1..20).map { |i| { name: "item #{i}", price: i / 4r, properties: { size: i, tags: %w[a b] } } })
Item.upsert_all([{ id: 1, name: "first" }, { id: 21, name: "last" }])

check Item.find(1).label, "first (0.25)", "a generated column"
check Item.find(2).properties, { "size" => 2, "tags" => %w[a b] }, "a document"
check Item.where("properties->'$.size' > ?", 18).pluck(:id), [19, 20], "a member of a document"
check ada.reload.orders_count, 5, "a counter"
check Order.paid.group(:customer_id).count, { ada.id => 1, bob.id => 2 }, "orders by customer"
check Order.joins(:customer).where(customers: { name: "Bob" }).maximum(:sent_at), now + 9, "the last order, with microseconds"
check Customer.includes(:orders).order(id: :desc).map { |c| c.orders.size }, [5, 5], "customers with their orders"
check Item.find_each(batch_size: 7).count, 21, "items in batches"

order = Order.first
stale = Order.find(order.id)
order.paid!
begin
  stale.sent!
  abort "a stale object was saved"
rescue ActiveRecord::StaleObjectError
end

begin
  Item.find(2).update!(price: -1)
  abort "a negative price was taken"
rescue ActiveRecord::StatementInvalid
end

begin
  ActiveRecord::Base.connection.execute("INSERT INTO orders (customer_id) VALUES (1000)")
  abort "an order of nobody was taken"
rescue ActiveRecord::InvalidForeignKey
end

Customer.transaction do
  Customer.transaction(requires_new: true) do
    ada.update!(name: "somebody")
    raise ActiveRecord::Rollback
  end
  bob.with_lock { bob.update!(name: "Robert") }
end
check Customer.order(:id).pluck(:name), ["Ada 😀", "Robert"], "savepoints"

4.times.map { Thread.new { ActiveRecord::Base.connection_pool.with_connection { 25.times { Item.where(id: 3).update_all("price = price + 1") } } } }.each(&:join)
check Item.find(3).price, 100.75.to_d, "sums of four threads"

ChangeShop.new.migrate(:up)
[Customer, Item].each(&:reset_column_information)
check Item.sum(:stock), 21 * 7, "a new column's default"
check Customer.find_by(full_name: "Robert").email, "bob@example.com", "a renamed column"

dump = StringIO.new
ActiveRecord::SchemaDumper.dump(ActiveRecord::Base.connection, dump)
['create_table "order_lines"', 't.virtual "label"', "price_is_not_negative", "on_delete: :cascade", "length: { full_name: 10 }"].each do |part|
  abort "the schema's dump lacks #{part}:\n#{dump.string}" unless dump.string.include?(part)
end

Customer.find(ada.id).delete
check Order.count, 5, "orders go with their customer"
ChangeShop.new.migrate(:down)
CreateShop.new.migrate(:down)
check ActiveRecord::Base.connection.tables, [], "tables left"
