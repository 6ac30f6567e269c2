# Assertions for the tests of clusters and packages.
#
# No function merely negates a command: such a check would also pass if the machine, the file or the program were missing.

# quietly COMMAND...: shows the output only if the command fails.
quietly() {
    local output
    output=$("$@" 2>&1) || { echo "$output" >&2 && return 1; }
}

# within SECONDS COMMAND...: repeats a command until it succeeds.
within() {
    local deadline=$((SECONDS + $1))
    shift
    while ((SECONDS < deadline)); do
        "$@" &>/dev/null && return
        sleep 1
    done
    quietly "$@"
}

# prints PATTERN COMMAND...: the command prints something that matches, whatever its exit code is.
prints() {
    local output
    output=$("${@:2}" 2>&1) || true
    grep -Eq -- "$1" <<<"$output" || { printf 'expected /%s/ in:\n%s\n' "$1" "$output" >&2 && return 1; }
}

# lacks PATTERN COMMAND...: the command succeeds, and prints nothing that matches.
lacks() {
    local output
    output=$("${@:2}") || { printf '%s has failed:\n%s\n' "${*:2}" "$output" >&2 && return 1; }
    exits_with 1 grep -E -- "$1" <<<"$output"
}

# exits_with CODES COMMAND...: the exit code is one of these, such as 7 or '7|28'.
exits_with() {
    local output code=0
    output=$("${@:2}" 2>&1) || code=$?
    [[ $code =~ ^($1)$ ]] || { printf 'expected exit code %s, not %s, of %s:\n%s\n' "$1" "$code" "${*:2}" "$output" >&2 && return 1; }
}

# fails_with PATTERN COMMAND...: the command fails, and prints a reason that matches.
fails_with() {
    local output
    if output=$("${@:2}" 2>&1); then
        printf 'expected a failure of %s:\n%s\n' "${*:2}" "$output" >&2
        return 1
    fi
    prints "$1" echo "$output"
}
