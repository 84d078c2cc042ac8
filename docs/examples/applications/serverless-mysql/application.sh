DATABASE=mysql
npm=(serverless-mysql@2.1.0)
