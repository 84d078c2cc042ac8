pypi=(prefect==3.9.9)
