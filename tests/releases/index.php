<?php
// The PHP application of `make bench PART=releases`. A page is the name of its container.

if (getenv('MODE') === 'errors') {
    http_response_code(500);
} elseif (getenv('MODE') === 'memory') {
    // Without the pause, new workers would use all CPUs.
    usleep(500000);
    ini_set('memory_limit', '-1');
    $data = str_repeat('x', 2 ** 28);
}
header('Content-Length: ' . strlen(gethostname()));
echo gethostname();
