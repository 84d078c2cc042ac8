"""Creates the tables and a catalogue of two books, and serves the shop."""

import waitress
from django.apps import apps
from django.conf import settings
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application


def ensure(model, **fields):
    return apps.get_model(model).objects.get_or_create(**fields)[0]


application = get_wsgi_application()
# Creating the tables from the models is much quicker than running all their migrations.
settings.MIGRATION_MODULES = dict.fromkeys(apps.app_configs)
call_command("migrate", run_syncdb=True, verbosity=0)
ensure("address.Country", iso_3166_1_a2="GB", printable_name="United Kingdom", is_shipping_country=True)
books = ensure("catalogue.ProductClass", name="Books", track_stock=False)
partner = ensure("partner.Partner", name="Publisher")
for number, title in enumerate(("Atlas", "Cookbook"), 1):
    book = ensure("catalogue.Product", id=number, title=title, product_class=books)
    ensure("partner.StockRecord", product=book, partner=partner, partner_sku=title, price=10)
waitress.serve(application, port=8000)
