"""A typical Django application: migrate, insert, query, alter tables, revert the migrations.

Usage: django_work.py PORT
"""

import datetime
import decimal
import sys
import threading
import uuid
from io import StringIO

import django
from django.conf import settings


def check(got, expected, what):
    if got != expected:
        raise SystemExit(f"{what}: got {got!r:.2000}, expected {expected!r:.2000}")


def configure(port):
    server = {"ENGINE": "django.db.backends.mysql", "HOST": "127.0.0.1", "PORT": port, "USER": "root"}
    settings.configure(
        DATABASES={"default": {**server, "NAME": "django_shop"}},
        INSTALLED_APPS=[
            "django.contrib.contenttypes",
            "django.contrib.auth",
            "django.contrib.sessions",
            "django.contrib.admin",
            "shop",
        ],
        DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
        USE_TZ=True,
    )
    import MySQLdb

    connection = MySQLdb.connect(host="127.0.0.1", port=int(port), user="root")
    connection.query("DROP DATABASE IF EXISTS django_shop")
    connection.query("CREATE DATABASE django_shop CHARACTER SET utf8mb4")
    connection.close()
    django.setup()


def populate():
    from shop.models import Customer, Item, Line, Order, Tag

    ada, bob = (Customer.objects.create(email=f"{n}@example.com", name=n) for n in ("Ada", "Bob"))
    ada.friends.add(bob)
    tags = Tag.objects.bulk_create([Tag(word=w) for w in ("hot", "cold", "sweet")])
    items = []
    for i in range(30):
        item = Item.objects.create(
            name=f"Item {i}",
            price=decimal.Decimal(i) / 4,
            stock=i,
            properties={"colour": ["red", "blue"][i % 2], "size": {"height": i}, "in": [i, i + 1]},
            picture=bytes(range(256)),
        )
        item.tags.add(tags[i % 3])
        items.append(item)
    for i in range(12):
        order = Order.objects.create(
            customer=[ada, bob][i % 2], number=uuid.UUID(int=i), day=datetime.date(2024, 1 + i, 29)
        )
        Line.objects.bulk_create(Line(order=order, item=items[i + k], pieces=k + 1) for k in range(3))


def run_queries():
    from django.db.models import Avg, Count, Exists, F, OuterRef, Q, Subquery, Sum, Window
    from django.db.models.functions import Rank, RowNumber, TruncMonth

    from shop.models import Customer, Item, Line, Order

    check(Item.objects.get(name="Item 9").worth, decimal.Decimal("20.25"), "a generated column")
    check(Item.objects.filter(properties__colour="red").count(), 15, "a member of a document")
    check(Item.objects.filter(properties__size__height__gte=28).count(), 2, "a number in a document")
    check(Item.objects.filter(properties__contains={"in": [3]}).count(), 2, "a document within a document")
    check(Item.objects.filter(properties__has_key="none").count(), 0, "no such member")
    check(
        list(Customer.objects.annotate(n=Count("orders")).order_by("name").values_list("name", "n")),
        [("Ada", 6), ("Bob", 6)],
        "orders of customers",
    )
    revenue = Line.objects.aggregate(all=Sum(F("pieces") * F("item__price")), mean=Avg("pieces"))
    check(revenue, {"all": decimal.Decimal("123.00"), "mean": 2.0}, "revenue")
    last = Order.objects.filter(customer=OuterRef("pk")).order_by("-day")
    check(
        [c.last for c in Customer.objects.annotate(last=Subquery(last.values("day")[:1])).order_by("name")],
        [datetime.date(2024, 11, 29), datetime.date(2024, 12, 29)],
        "a customer's last order",
    )
    ranked = Item.objects.annotate(
        place=Window(Rank(), partition_by=F("stock") % 3, order_by=F("price").desc()),
        row=Window(RowNumber(), order_by=F("id").asc()),
    )
    check([(i.name, i.row) for i in ranked.filter(place=1).order_by("id")][0], ("Item 27", 28), "window functions")
    check(Item.objects.filter(Exists(Line.objects.filter(item=OuterRef("pk")))).count(), 14, "items that were ordered")
    check(Order.objects.annotate(m=TruncMonth("day")).values("m").distinct().count(), 12, "months")
    check(Item.objects.filter(Q(name__iregex=r"^item 1\d$") & ~Q(tags__word="hot")).distinct().count(), 7, "a regexp")
    check(Item.objects.filter(name="Item 1").union(Item.objects.filter(name="Item 2")).count(), 2, "a union")
    page = Item.objects.select_related(None).prefetch_related("tags").order_by("-id")[5:10]
    check([i.tags.all()[0].word for i in page], ["hot", "sweet", "cold", "hot", "sweet"], "tags of a page of items")


def change():
    from django.db import IntegrityError, connection, transaction
    from django.db.models import F, ProtectedError

    from shop.models import Customer, Item, Line, Order, Tag

    def assert_rejected(what, change):
        try:
            with transaction.atomic():
                change()
        except IntegrityError:
            return
        raise SystemExit(f"not rejected: {what}")

    with transaction.atomic():
        assert_rejected("a second ADA", lambda: Customer.objects.create(email="a@b.c", name="ADA"))
        assert_rejected("a negative price", lambda: Item.objects.filter(name="Item 1").update(price=-1))
        assert_rejected("a line of no order", lambda: Line.objects.create(order_id=10**6, item_id=1, pieces=1))
        Item.objects.filter(stock__lt=3).update(stock=F("stock") + 10)
    check(Item.objects.filter(stock__lt=3).count(), 0, "after an update")
    try:
        Item.objects.filter(name="Item 3").delete()
        raise SystemExit("an item that was ordered is gone")
    except ProtectedError:
        pass
    Tag.objects.bulk_create([Tag("hot"), Tag("new")], ignore_conflicts=True)
    check(Tag.objects.count(), 4, "tags")
    new = [Customer(email="ada@example.com", name="Ada L."), Customer(email="eve@example.com", name="Eve")]
    Customer.objects.bulk_create(new, update_conflicts=True, update_fields=["name"])
    check(sorted(c.name for c in Customer.objects.all()), ["Ada L.", "Bob", "Eve"], "an upsert")
    _, created = Customer.objects.update_or_create(email="eve@example.com", defaults={"name": "Eva"})
    check(created, False, "update_or_create")

    # Four workers share a queue and claim each item once.
    taken = []

    def worker():
        while True:
            with transaction.atomic():
                item = Item.objects.select_for_update(skip_locked=True).exclude(stock=0).first()
                if item is None:
                    break
                taken.append(item.pk)
                item.stock = 0
                item.save(update_fields=["stock"])
        connection.close()

    workers = [threading.Thread(target=worker) for _ in range(4)]
    for w in workers:
        w.start()
    for w in workers:
        w.join()
    # A worker may stop while others still hold the last items, but none is taken twice.
    check(len(taken), len(set(taken)), "items taken twice")
    check(Item.objects.exclude(stock=0).count(), 0, "items nobody took")
    Customer.objects.get(name="Bob").delete()
    check((Order.objects.count(), Line.objects.count()), (6, 18), "what goes with a customer")


def main(port):
    configure(port)
    from django.core.management import call_command
    from django.db import connection

    for app in ("contenttypes", "auth", "sessions", "admin"):
        call_command("migrate", app, verbosity=0)
    call_command("migrate", "shop", "0001", verbosity=0)
    populate()
    run_queries()
    change()
    call_command("check", databases=["default"], tags=["database", "models"], verbosity=0)
    models = StringIO()
    call_command("inspectdb", stdout=models)
    for part in ("class ShopItem(", "unique_together = (('order', 'item'),)", "models.JSONField()"):
        if part not in models.getvalue():
            raise SystemExit(f"inspectdb does not know {part!r}:\n{models.getvalue()}")
    call_command("migrate", "shop", verbosity=0)
    with connection.cursor() as cursor:
        cursor.execute("SELECT COUNT(*), SUM(price), MIN(note) FROM shop_item WHERE details->>'$.colour' = 'red'")
        check(cursor.fetchone(), (15, decimal.Decimal("57.75"), "none yet"), "items after the second migration")
    call_command("migrate", "shop", "0001", verbosity=0)
    call_command("flush", interactive=False, verbosity=0)
    call_command("migrate", "shop", "zero", verbosity=0)
    check([t for t in connection.introspection.table_names() if t.startswith("shop_")], [], "tables left")


main(sys.argv[1])
