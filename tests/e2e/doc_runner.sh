# Set-up of the shell that doc_runner.py starts, and the commands that pages use in <!-- test: ... --> comments.
# A "terminal" is a background process group with the files NAME.log (its output) and NAME.in (its keyboard).

set -u
shopt -s expand_aliases
export PAGE_DIR=$PWD
export HELPERS=${BASH_SOURCE[0]%/*}

# run [PATTERN]: run the block on standard input, according to its language. With a pattern, a Python or JavaScript block
# need not end: wait until it prints PATTERN.
run() {
    case $BLOCK_LANGUAGE in
        python) require_virtual_environment && py "$(cat)" "$@" ;;
        js) js "$(cat)" "$@" ;;
        sql) psql --quiet --set ON_ERROR_STOP=1 ;;
        *)
            # Background jobs keep writing to the file, and not into the output of later commands.
            local log status
            log=$(mktemp -p "$PAGE_DIR" run-XXXXXX.log)
            eval_until_error "$(cat)" </dev/null >"$log" 2>&1
            status=$?
            trap - ERR
            cat "$log"
            [ $status = 0 ] && { [ $# = 0 ] || grep -Eq "$1" "$log"; }
            ;;
    esac
}

eval_until_error() {
    trap 'return 1' ERR
    eval "$1"
}

# py CODE [PATTERN]: run code in the page's Python interpreter, which is the terminal "py".
py() {
    [ -e "$PAGE_DIR/py.pid" ] || start py <<<"'$PAGE_DIR/.venv/bin/python' -u '$HELPERS/doc_session.py'"
    evaluate py "$(mktemp -p "$PWD" block-XXXXXX.py)" "$@"
}

# js CODE [PATTERN]: run code in the page's JavaScript interpreter, which is the terminal "js".
js() {
    [ -e "$PAGE_DIR/js.pid" ] || start js <<<"node --no-warnings --experimental-eventsource '$HELPERS/doc_session.mjs'"
    evaluate js "$(mktemp -p "$PWD" block-XXXXXX.mjs)" "$@"
}

evaluate() {
    local name=$1 file=$2 pattern=${4:-} offset
    offset=$(($(stat -c %s "$PAGE_DIR/$name.log") + 1))
    printf '%s\n' "$3" >"$file"
    echo "$file" 1<>"$PAGE_DIR/$name.in"
    until has_evaluated; do
        is_running "$name" || { cat "$PAGE_DIR/$name.log"; return 1; }
        sleep 0.05
    done
    tail -c "+$offset" "$PAGE_DIR/$name.log"
}

has_evaluated() {
    if [ -n "$pattern" ]; then
        tail -c "+$offset" "$PAGE_DIR/$name.log" | grep -Eq "$pattern"
    else
        [ -e "$file.done" ]
    fi
}

# The runner calls this after the last step, because an error in the background also ends an interpreter.
check_interpreters() {
    local name
    for name in py js; do
        [ ! -e "$PAGE_DIR/$name.pid" ] || is_running $name || { cat "$PAGE_DIR/$name.log"; return 1; }
    done
}

# start NAME [PATTERN]: run the commands on standard input in a new terminal, and wait until it prints PATTERN.
# The default is the ready line of a node, a cluster or a gateway.
start() {
    local commands terminal=$PAGE_DIR/$1
    commands=$(cat)
    rm -f "$terminal.in"
    mkfifo "$terminal.in"
    : >"$terminal.log"
    setsid bash -ec "$commands" <>"$terminal.in" >>"$terminal.log" 2>&1 &
    echo $! >"$terminal.pid"
    disown
    await "$1" "${2:-^ready }"
}

is_running() {
    kill -0 "$(cat "$PAGE_DIR/$1.pid")" 2>/dev/null
}

# await NAME PATTERN: wait until the terminal has printed a line that matches the extended regular expression.
await() {
    while is_running "$1" && ! grep -Eq "$2" "$PAGE_DIR/$1.log"; do sleep 0.05; done
    grep -Eq "$2" "$PAGE_DIR/$1.log" || { cat "$PAGE_DIR/$1.log"; return 1; }
}

# stop NAME...: send SIGTERM to all processes of the terminals, and wait until they have exited.
stop() {
    local name
    for name; do kill -- "-$(cat "$PAGE_DIR/$name.pid")" || return; done
    for name; do await_exit "$name"; done
}

# await_exit NAME: wait until all processes of the terminal have exited.
await_exit() {
    while kill -0 -- "-$(cat "$PAGE_DIR/$1.pid")" 2>/dev/null; do sleep 0.05; done
}

# retry COMMAND...: repeat a command until it succeeds.
retry() {
    until "$@"; do sleep 0.1; done
}

# replace PLACEHOLDER VALUE COMMAND...: run a command with a placeholder in its standard input replaced.
replace() {
    local block
    block=$(cat)
    [[ $block == *"$1"* ]] || { echo "the block does not contain $1"; return 1; }
    "${@:3}" <<<"${block//"$1"/"$2"}"
}

# start_fake_model: start the terminal "llm" with a model that answers "t0 t1 t2", and point OpenAI's clients at it.
start_fake_model() {
    start llm ^http <<<'.venv/bin/python -m tests.support.fake_llm' || return
    export OPENAI_API_KEY=none OPENAI_BASE_URL="$(cat llm.log)/3/v1"
}

# start_postgres: start PostgreSQL on its default port, with the empty database "app".
start_postgres() {
    start postgres <<<"'$TEST_PYTHON' -u -c '
import signal, sys
from durable_streams_client.testing.postgres import running_postgres
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with running_postgres(5432, {\"fsync\": \"off\"}):
    print(\"ready for connections\")
    signal.pause()'"
    trap 'stop postgres' EXIT # Deletes its data, which is outside the page's directory.
    export PGHOST=127.0.0.1 PGUSER=postgres PGDATABASE=app
    psql --quiet --dbname postgres --command 'CREATE DATABASE app'
}

# machines HOST...: create hosts that each have an address and a /var/lib of their own. They share /mnt.
# Each host resolves its own name to 127.0.1.1, as Debian and Ubuntu often do.
machines() {
    local host number=1
    cp /etc/hosts "$PAGE_DIR/hosts" && mount --bind "$PAGE_DIR/hosts" /etc/hosts || return
    ip link add lan up type bridge && ip address add 10.0.0.1/24 dev lan || return
    for host; do
        number=$((number + 1))
        echo "10.0.0.$number $host" >>"$PAGE_DIR/hosts"
        mkdir -p "$PAGE_DIR/machines/$host"
        touch "$PAGE_DIR/machines/$host.net"
        unshare --net="$PAGE_DIR/machines/$host.net" sh -ec "
            ip link set lo up
            ip link add eth0 up type veth peer name to-$host netns 1
            ip address add 10.0.0.$number/24 dev eth0" || return
        ip link set "to-$host" master lan up
    done
    for host; do
        sed "s/^[0-9.]* $host\$/127.0.1.1 $host/" "$PAGE_DIR/hosts" >"$PAGE_DIR/machines/$host.hosts"
    done
}

# start_member NAME HOST [FLAG...]: start a member of the cluster n1=a, n2=b, n3=c, without waiting for the others.
start_member() {
    on "$2" start "$1" . <<<"durable-streams serve --node $1 --initial-cluster n1=a:4439,n2=b:4439,n3=c:4439 \
        --http 0.0.0.0:4437 --grpc 0.0.0.0:4438 --peer 0.0.0.0:4439 --ops 0.0.0.0:4440 --advertise $2 \
        --data-dir /var/lib/durable-streams --allow-unauthenticated ${*:3}"
}

# start_cluster: start the terminals n1, n2 and n3 on the machines a, b and c, and wait until the nodes are ready.
start_cluster() {
    start_member n1 a && start_member n2 b && start_member n3 c &&
        await n1 '^ready ' && await n2 '^ready ' && await n3 '^ready '
}

# start_unit NAME UNIT DIRECTORY [VARIABLE=VALUE...]: run the command of a unit from examples/systemd in a new terminal,
# without waiting until it is ready. The command gets only the variables from the unit's environment file and from the
# arguments. DIRECTORY stands in for /etc/durable-streams, and .venv for /opt/durable-streams.
start_unit() {
    local unit command environment_file variables
    unit=$(cat "examples/systemd/$2.service") || return
    unit=${unit//"/opt/durable-streams"/.venv}
    unit=${unit//"/etc/durable-streams"/"$3"}
    command=$(sed -n 's/^ExecStart=//p' <<<"$unit")
    environment_file=$(sed -n 's/^EnvironmentFile=//p' <<<"$unit")
    variables=$(xargs <"$environment_file") || return
    start "$1" . <<<"env --ignore-environment $variables ${*:4} $command"
}

# newest_backup: print the ID of the newest backup in /mnt/backups.
newest_backup() {
    durable-streams admin backup list /mnt/backups | grep -Eo '^[0-9]{8}T\S+' | sort | tail -1
}

# on HOST COMMAND...: run a command on one of the machines.
on() {
    local machine=$PAGE_DIR/machines/$1
    nsenter --net="$machine.net" unshare --mount bash -c '
        mount --bind "$0" /var/lib || exit
        mount --bind "$0.hosts" /etc/hosts || exit
        "$@"' "$machine" "${@:2}"
}

# Only the package managers can reach the network. uv replaces pip, because it is much faster.
online() {
    eval "nsenter --net=/proc/self/fd/$HOST_NETWORK_FD env $HOST_ENVIRONMENT \"\$@\""
}

# copy_repository: commit the checkout's current files to a new repository in ./repository.
# The checkout's own repository may lack recent edits, and Git cannot fetch from it if it is shallow.
copy_repository() {
    local git=(git -C "$PAGE_DIR/path/to/clone" --git-dir "$PAGE_DIR/repository/.git" --work-tree .)
    git init --quiet "$PAGE_DIR/repository" &&
        "${git[@]}" add --all &&
        "${git[@]}" -c user.name=test -c user.email=test@example.com commit --quiet --no-gpg-sign --message copy &&
        git -C "$PAGE_DIR/repository" reset --quiet --hard
}

# make_wheel: run `make wheel` in ./repository with the tests' own development tools, and move the result to ./dist.
make_wheel() {
    online make -C "$PAGE_DIR/repository" --assume-old dev wheel BIN="${TEST_PYTHON%/*}" &&
        mv "$PAGE_DIR/repository/dist" "$PAGE_DIR"
}

require_virtual_environment() {
    [ -n "${VIRTUAL_ENV:-}" ] || { echo 'the page must activate .venv first'; return 1; }
}

pip_in_venv() {
    online "$TEST_PYTHON" -m uv pip "$@" --quiet --python "$PAGE_DIR/.venv/bin/python"
}

pip() {
    require_virtual_environment && pip_in_venv "$@"
}

.venv/bin/pip() {
    pip_in_venv "$@"
}

npm() {
    eval "online $NPM_COMMAND \"\$@\""
}

export -f $(compgen -A function | grep -v /)

PATH=$PATH:/usr/sbin:/sbin
ip link set lo up || return
# Pages write to these directories, so hide the real ones.
for directory in /mnt /var/lib /var/tmp; do
    mkdir -p "$PAGE_DIR/system$directory"
    mount --bind "$PAGE_DIR/system$directory" $directory || return
done
