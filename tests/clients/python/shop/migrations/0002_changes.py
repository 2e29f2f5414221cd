"""Second schema version: adds, widens and renames columns, adds an index and runs a data migration."""

import decimal

import django.db.models.deletion
from django.db import migrations, models
from django.db.models import F


def raise_prices(apps, editor):
    apps.get_model("shop", "Item").objects.update(price=F("price") * decimal.Decimal("1.10"))


class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]

    operations = [
        migrations.AddField("Item", "note", models.TextField(default="none yet")),
        migrations.AlterField("Item", "name", models.CharField(max_length=200, null=True)),
        migrations.RenameField("Item", "properties", "details"),
        migrations.AddField("Item", "better", models.ForeignKey("self", models.SET_NULL, null=True)),
        migrations.AddIndex("Item", models.Index(fields=["stock", "price"], name="by_stock")),
        migrations.RunPython(raise_prices, migrations.RunPython.noop),
        migrations.CreateModel(
            "Review",
            [
                ("item", models.OneToOneField("shop.Item", django.db.models.deletion.CASCADE, primary_key=True)),
                ("stars", models.SmallIntegerField()),
            ],
        ),
        migrations.AlterUniqueTogether("Line", set()),
        migrations.RenameModel("Review", "Opinion"),
    ]
