pypi=('kinto[postgresql]==26.5.0' psycopg2-binary==2.9.13)
