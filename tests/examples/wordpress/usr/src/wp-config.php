<?php
foreach (['DB_HOST', 'DB_NAME', 'DB_USER'] as $name) {
    define($name, getenv("WORDPRESS_$name"));
}
define('DB_PASSWORD', trim(file_get_contents(getenv('WORDPRESS_DB_PASSWORD_FILE'))));
$table_prefix = 'wp_';
// The official image trusts this header, too.
if (($_SERVER['HTTP_X_FORWARDED_PROTO'] ?? '') === 'https') {
    $_SERVER['HTTPS'] = 'on';
}
// A test reaches no server of wordpress.org.
define('WP_HTTP_BLOCK_EXTERNAL', true);
require_once ABSPATH . 'wp-settings.php';
