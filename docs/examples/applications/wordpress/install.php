<?php
// Creates the tables and an editor, as the installer's form would.
define('WP_INSTALLING', true);
$_SERVER['HTTP_HOST'] = 'localhost';
require '/usr/share/wordpress/wp-load.php';
require ABSPATH . 'wp-admin/includes/upgrade.php';

if (!is_blog_installed()) {
    wp_install('Blog', 'editor', 'editor@example.com', false);
    $wp_rewrite->set_permalink_structure('/%postname%/'); // for the routes under /wp-json
    flush_rewrite_rules(false);
}
