export GIRDER_MONGO_URI=mongodb://db/girder
python3 /code/prepare.py
exec python3 -m uvicorn girder.asgi:app --host 0.0.0.0 --port 8000 --log-level warning
