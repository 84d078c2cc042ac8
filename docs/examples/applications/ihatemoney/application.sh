DATABASE=mysql
pypi=(ihatemoney==7.2.1 pymysql==1.2.4)
