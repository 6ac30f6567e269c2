# Starts machines without a cluster, for an hour, to try something by hand. The arguments are their names.
source "$(dirname "$0")/../lib.sh"

each "${*:-$control_planes worker-1 worker-2 worker-3}" start_machine
echo "Enter a machine with: TEST_BED=$TEST_BED $here/on cp-1"
sleep 3600
