cp -r /code/blog . # for its migrations, which are generated
export DJANGO_SETTINGS_MODULE=settings
python3 -m django makemigrations blog --skip-checks
exec python3 -m blog
