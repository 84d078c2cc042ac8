pypi=('django-oscar[sorl-thumbnail]==4.2.1' psycopg2-binary==2.9.13 waitress==3.0.2)
