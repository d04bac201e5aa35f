# Functions for the commands of compatibility*.txt. The test limits the time of each command.

# METHOD PATH [BODY]: prints the body of the response, or its status.
api() { curl -gs --unix-socket "${DOCKER_HOST#unix://}" -H content-type:application/json -X "$1" -d "$3" $4 "http://node$2"; }
status() { api "$1" "$2" "$3" '-o /dev/null -w %{http_code}\n'; }
# COMMAND: prints only its exit code.
code() { "$@" >/dev/null 2>&1 && echo 0 || echo $?; }
# PATTERN COMMAND: repeats the command until its output matches.
await() { wanted=$1; shift; until "$@" 2>&1 | grep -q -- "$wanted"; do sleep 0.1; done; }
# MEMBERS: runs a container with these members of a create request.
once() { status POST '/containers/create?name=once' "{\"Image\":\"busybox\",$1}"; docker start -a once; docker rm -v once; }
# NAME ARGUMENTS: creates a service.
serve() { docker service create -d -q --no-resolve-image --stop-signal KILL --name "$@" >/dev/null; }
# SERVICE: waits for its container, and prints the id.
task() { await . docker ps -q -f "name=^$1\."; docker ps -q -f "name=^$1\."; }
