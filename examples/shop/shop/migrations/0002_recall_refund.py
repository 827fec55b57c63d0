# ruff: noqa: RUF012  (Django's format)
import django.db.models.deletion
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]

    operations = [
        migrations.CreateModel(
            name="Recall",
            fields=[
                ("item", models.CharField(max_length=100, primary_key=True, serialize=False)),
                ("refunded", models.PositiveIntegerField()),
                ("failures", models.JSONField(help_text="The reason of each failed refund, by the order's id.")),
            ],
        ),
        migrations.CreateModel(
            name="Refund",
            fields=[
                (
                    "order",
                    models.OneToOneField(
                        on_delete=django.db.models.deletion.PROTECT, primary_key=True, serialize=False, to="shop.order"
                    ),
                ),
                ("payment", models.CharField(max_length=100)),
            ],
        ),
    ]
