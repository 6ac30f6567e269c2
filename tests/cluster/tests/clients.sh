# What kubectl and kubelet see through prismesh: streams, distance, and a start without any apiserver. The arguments select parts.
source "$(dirname "$0")/../lib.sh"

(($#)) || set -- kubectl distance cold-start
create_halves 2
for part in "$@"; do source "$here/tests/clients/$part.sh"; done
