package rutile;

import jakarta.persistence.*;
import java.math.BigDecimal;
import java.sql.DriverManager;
import java.time.LocalDate;
import java.time.LocalDateTime;
import java.util.*;
import java.util.function.Consumer;
import java.util.function.Function;
import org.hibernate.Session;
import org.hibernate.SessionFactory;
import org.hibernate.annotations.Generated;
import org.hibernate.annotations.JdbcTypeCode;
import org.hibernate.cfg.Configuration;
import org.hibernate.exception.ConstraintViolationException;
import org.hibernate.type.SqlTypes;

/** A typical Hibernate application: create tables, insert, query, update, validate. Usage: Shop PORT */
public class Shop {
    enum State { NEW, PAID, SENT }

    @Entity(name = "Customer")
    @Table(name = "customers", indexes = @Index(name = "by_name", columnList = "name desc"))
    static class Customer {
        @Id @GeneratedValue(strategy = GenerationType.IDENTITY) Long id;
        @Column(unique = true, nullable = false, length = 120) String email;
        String name;
        @Version int version;
        @OneToMany(mappedBy = "customer", cascade = CascadeType.ALL, orphanRemoval = true) List<Order> orders = new ArrayList<>();
        @ElementCollection Set<String> phones = new TreeSet<>();

        Customer() {}

        Customer(String name) {
            this.name = name;
            this.email = name.toLowerCase() + "@example.com";
        }
    }

    @Entity(name = "Order")
    @Table(name = "orders", check = @CheckConstraint(name = "total_is_not_negative", constraint = "total >= 0"))
    static class Order {
        @Id @GeneratedValue Long id; // uses a sequence table, because MySQL has no sequences
        @ManyToOne(optional = false, fetch = FetchType.LAZY) Customer customer;
        @Column(precision = 12, scale = 2) BigDecimal total;
        @Generated @Column(columnDefinition = "decimal(14,4) generated always as (total * 0.19) stored") BigDecimal tax;
        @Enumerated(EnumType.STRING) State state = State.NEW;
        @JdbcTypeCode(SqlTypes.JSON) Map<String, Object> properties = new HashMap<>();
        LocalDate day;
        LocalDateTime at;
        UUID number = new UUID(1, 2);
        @Lob byte[] invoice;

        Order() {}

        Order(Customer customer, int i) {
            this.customer = customer;
            total = BigDecimal.valueOf(i * 100 + 25, 2);
            properties.put("gift", i % 2 == 0);
            day = LocalDate.of(2024, 1 + i, 29);
            at = day.atTime(12, 34, 56, 123456000);
            invoice = new byte[70_000];
        }
    }

    static void check(Object got, Object expected, String what) {
        if (!Objects.deepEquals(got, expected)) {
            throw new AssertionError(what + ": got " + got + ", expected " + expected);
        }
    }

    static SessionFactory connect(String port, String tables) {
        return new Configuration()
            .addAnnotatedClass(Customer.class)
            .addAnnotatedClass(Order.class)
            .setProperty("hibernate.connection.url", "jdbc:mysql://127.0.0.1:" + port + "/hibernate_shop")
            .setProperty("hibernate.connection.username", "root")
            .setProperty("hibernate.hbm2ddl.auto", tables)
            .setProperty("hibernate.hbm2ddl.halt_on_error", "true")
            .setProperty("hibernate.jdbc.batch_size", "20")
            .buildSessionFactory();
    }

    static void populate(SessionFactory shop) {
        shop.inTransaction(session -> {
            for (String name : List.of("Ada", "Bob", "Eve")) {
                Customer customer = new Customer(name);
                customer.phones.addAll(List.of("1", "2"));
                for (int i = 0; i < 6; i++) {
                    customer.orders.add(new Order(customer, i));
                }
                session.persist(customer);
            }
        });
    }

    static <T> List<T> list(Session session, String query, Class<T> type) {
        return session.createSelectionQuery(query, type).getResultList();
    }

    static void runQueries(Session session) {
        Order order = list(session, "from Order where customer.name = 'Bob' order by total desc limit 1", Order.class).get(0);
        check(order.tax, new BigDecimal("0.9975"), "a generated column");
        check(order.at, LocalDateTime.of(2024, 6, 29, 12, 34, 56, 123456000), "microseconds");
        check(order.properties, Map.of("gift", false), "a document");
        check(order.number, new UUID(1, 2), "a UUID");
        check(order.invoice.length, 70_000, "a large object");
        check(list(session, "select sum(total) from Order group by customer having count(*) > 5", BigDecimal.class).get(2),
            new BigDecimal("16.50"), "sums");
        check(list(session, "select rank() over (partition by customer order by total desc) from Order order by id limit 6", Long.class),
            List.of(6L, 5L, 4L, 3L, 2L, 1L), "window functions");
        check(list(session, "with recent as (select o.customer.id as c, max(o.day) as d from Order o group by o.customer.id)"
            + " select d from recent order by c", LocalDate.class).get(0), LocalDate.of(2024, 6, 29), "a common table expression");
        check(list(session, "select c.name from Customer c where '2' member of c.phones and exists (from c.orders where total > 5)"
            + " intersect select 'Eve' from Customer", String.class), List.of("Eve"), "members and an intersection");
        check(list(session, "select year(day) * 100 + month(day) from Order where day between {2024-02-01} and {2024-02-29}"
            + " fetch first 1 rows only", Integer.class), List.of(202402), "dates");
    }

    static void assertRejected(SessionFactory shop, String what, Consumer<Session> change) {
        try {
            shop.inTransaction(change);
        } catch (ConstraintViolationException e) {
            return;
        }
        throw new AssertionError("not rejected: " + what);
    }

    static void change(SessionFactory shop) {
        assertRejected(shop, "a second Ada", session -> session.persist(new Customer("ADA")));
        assertRejected(shop, "a negative total", session -> session.createMutationQuery("update Order set total = -1").executeUpdate());
        Function<Session, Customer> ada = session -> session.find(Customer.class, 1L, LockModeType.PESSIMISTIC_WRITE);
        try {
            shop.inTransaction(session -> {
                Customer late = session.find(Customer.class, 1L);
                shop.inTransaction(other -> ada.apply(other).name = "Ada L.");
                late.name = "too late";
            });
            throw new AssertionError("a change got lost");
        } catch (OptimisticLockException e) {
            // expected
        }
        shop.inTransaction(session -> {
            ada.apply(session).orders.remove(0);
            session.createMutationQuery("update Order set state = 'PAID' where day < {2024-03-01}").executeUpdate();
            session.createMutationQuery("insert into Customer (name, email, version) select name, concat('2', email), 0 from Customer")
                .executeUpdate();
            session.remove(session.find(Customer.class, 2L));
        });
        shop.inSession(session -> {
            check(list(session, "select count(*) from Order where state = PAID", Long.class), List.of(3L), "paid orders");
            check(list(session, "select name from Customer order by id", String.class), List.of("Ada L.", "Eve", "Ada L.", "Bob", "Eve"),
                "customers");
        });
    }

    public static void main(String[] args) throws Exception {
        java.util.logging.LogManager.getLogManager().reset();
        try (var connection = DriverManager.getConnection("jdbc:mysql://127.0.0.1:" + args[0] + "/", "root", "")) {
            connection.createStatement().execute("DROP DATABASE IF EXISTS hibernate_shop");
            connection.createStatement().execute("CREATE DATABASE hibernate_shop");
        }
        try (SessionFactory shop = connect(args[0], "create-only")) {
            populate(shop);
            shop.inSession(Shop::runQueries);
            change(shop);
        }
        connect(args[0], "validate").close();
        connect(args[0], "update").close();
        try (SessionFactory shop = connect(args[0], "create-drop")) {
            populate(shop);
        }
    }
}
