# `demo --kubernetes=cluster`. The argument is the number of workers.
source "$(dirname "$0")/../lib.sh"

create_halves "${1:-4}"
step "The load balancer dies for 70 s, and each worker is given a new pod"
"$SIMULATIONS" observe --workers "${1:-4}" --apiserver 10.88.0.11:6443 --progress \
    kill_load_balancer 'sleep 70; on lb systemctl start haproxy'
