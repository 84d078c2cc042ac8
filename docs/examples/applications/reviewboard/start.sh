mkdir -p site/data site/logs site/htdocs/media/ext site/htdocs/media/uploaded/images site/htdocs/static/ext
ln -sf /bin/false site/patch # it insists on this program, which only diffs need
export DJANGO_SETTINGS_MODULE=reviewboard.settings PATH="$PATH:/tmp/site"
exec python3 /code/server.py
