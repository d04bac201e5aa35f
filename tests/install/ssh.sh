# shellcheck shell=sh
# For the scripts that reach the machines of run.sh, which sets SSH_KEY.

# Runs the command $2 on the machine with the number $1.
on() {
    ssh -F /dev/null -i "$SSH_KEY" -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR \
        -o BatchMode=yes -o ConnectTimeout=60 -o ServerAliveInterval=60 "root@192.0.2.$1" "$2"
}
