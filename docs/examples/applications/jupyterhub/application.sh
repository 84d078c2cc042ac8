pypi=(jupyterhub==6.1.1 psycopg2-binary==2.9.13)
