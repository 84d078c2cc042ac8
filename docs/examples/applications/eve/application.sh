DATABASE=mongodb
pypi=(eve==2.3.1 waitress==3.0.2)
