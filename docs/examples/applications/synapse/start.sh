python3 -m synapse.app.homeserver --config-path /code/homeserver.yaml --generate-keys
exec python3 -m synapse.app.homeserver --config-path /code/homeserver.yaml
