python3 /packages/bin/kinto migrate --ini /code/kinto.ini
exec python3 /packages/bin/kinto start --ini /code/kinto.ini
