#!/bin/sh
# What a pipeline runs, with SKEP_HOST and SKEP_TOKEN. A release that fails in staging does not reach the shop.
set -e
skep stack deploy --prune --yes "$@" staging
skep stack deploy --prune --yes "$@" shop
