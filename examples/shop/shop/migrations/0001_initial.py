# ruff: noqa: RUF012  (written by makemigrations)
import django.db.models.deletion
from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True

    dependencies = []

    operations = [
        migrations.CreateModel(
            name="Order",
            fields=[
                ("id", models.SlugField(primary_key=True, serialize=False)),
                ("item", models.CharField(max_length=100)),
                ("card", models.CharField(help_text="The payment provider's token for the card.", max_length=100)),
                ("express", models.BooleanField(default=False)),
                ("job_sent", models.BooleanField(db_index=True, default=False)),
            ],
        ),
        migrations.CreateModel(
            name="Invoice",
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
        migrations.CreateModel(
            name="Shipment",
            fields=[
                (
                    "order",
                    models.OneToOneField(
                        on_delete=django.db.models.deletion.PROTECT, primary_key=True, serialize=False, to="shop.order"
                    ),
                ),
                ("tracking_number", models.CharField(max_length=100)),
            ],
        ),
    ]
