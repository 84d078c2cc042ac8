services:
  db:
    extends: {file: ../../../../docs/examples/shop/compose.yaml, service: db}
  app:
    image: laila-shop:dev
    user: nobody
    working_dir: /club
    command: python3 -m unittest flask_tests
    environment: {DATABASE_URL: "postgresql+pg8000://postgres@db/postgres", PYTHONPATH: /packages}
    volumes: [".:/club:ro", "../../../../.build/applications/club:/packages:ro"]
    depends_on: {db: {condition: service_healthy}}

volumes: {db: {}}
