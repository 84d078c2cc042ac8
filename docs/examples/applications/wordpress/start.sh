LD_LIBRARY_PATH=/packages/usr/lib/$(uname -m)-linux-gnu
export LD_LIBRARY_PATH PHPRC=/code
mkdir -p /etc/wordpress
ln -sf /code/config.php /etc/wordpress/config-default.php # where Debian's WordPress looks
ln -sfn /packages/usr/share/wordpress /usr/share/wordpress
/packages/usr/bin/php8.4 /code/install.php
rm -f apache.pid # a killed server leaves it behind
exec /packages/usr/sbin/apache2 -f /code/apache.conf -D FOREGROUND
