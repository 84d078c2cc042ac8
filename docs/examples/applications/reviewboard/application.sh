DATABASE=mysql
pypi=(reviewboard==8.1 pymysql==1.2.4 waitress==3.0.2)
