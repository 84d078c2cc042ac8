server_name: test
report_stats: false
signing_key_path: /tmp/signing.key
media_store_path: /tmp/media
macaroon_secret_key: only-for-this-test
trusted_key_servers: []
listeners: [{port: 8000, type: http, bind_addresses: [0.0.0.0], resources: [{names: [client]}]}]
database:
  name: psycopg2
  allow_unsafe_locale: true
  args: {host: db, user: postgres, dbname: postgres}
enable_registration: true
enable_registration_without_verification: true
rc_message: &often {per_second: 1000, burst_count: 1000}
rc_registration: *often
rc_room_creation: *often
bcrypt_rounds: 4
