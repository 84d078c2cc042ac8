DATABASE=mongodb
pypi=(girder==5.0.27)
