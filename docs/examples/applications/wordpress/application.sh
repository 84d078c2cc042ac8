DATABASE=mariadb
# Debian keeps only the latest patch release.
debian=('wordpress=6.8.*' apache2 libapache2-mod-php8.4 php8.4-cli php8.4-mysql)
