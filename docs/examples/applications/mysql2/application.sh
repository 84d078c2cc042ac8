DATABASE=mysql
npm=(mysql2@3.27.0)
