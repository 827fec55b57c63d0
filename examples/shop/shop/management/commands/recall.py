from argparse import ArgumentParser

from django.core.management.base import BaseCommand
from shop.recalls import recall


class Command(BaseCommand):
    help = "Start refunding the paid orders of an item. Run it again to retry the refunds that have failed."

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument("item")

    def handle(self, *args: object, item: str, **options: object) -> None:
        result = recall.using(unique=item).enqueue(item)
        self.stdout.write(result.id)
