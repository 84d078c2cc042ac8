pypi=(mlflow==3.19.0 psycopg2-binary==2.9.13)
