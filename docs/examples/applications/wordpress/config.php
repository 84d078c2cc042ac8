<?php
define('DB_HOST', 'db');
define('DB_NAME', 'app');
define('DB_USER', 'app');
define('DB_PASSWORD', '');
define('WP_HOME', 'http://localhost:8000');
define('WP_SITEURL', WP_HOME);
define('WP_CONTENT_DIR', '/packages/var/lib/wordpress/wp-content');
define('WPMU_PLUGIN_DIR', '/code/plugins');

// The site must not look for updates, or ping other sites.
define('DISABLE_WP_CRON', true);
define('WP_HTTP_BLOCK_EXTERNAL', true);
