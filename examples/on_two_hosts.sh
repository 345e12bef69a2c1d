#!/bin/bash
# Start torchrun on both hosts that scripts/netlab emulates. docs/tutorial.md uses this:
#
#     scripts/netlab 2 10mbit -- examples/on_two_hosts.sh SCRIPT [ARGUMENTS]
set -e

# Plain DDP does not find the interface by itself, and torch warns that the hosts have no DNS.
variables=(GLOO_SOCKET_IFNAME=eth0 TORCH_CPP_LOG_LEVEL=ERROR ${ARIGNOTE_RULE:+"ARIGNOTE_RULE=$ARIGNOTE_RULE"})
torchrun=(env "${variables[@]}" "$(command -v torchrun)" --nnodes 2 --master-addr h0)

# ssh keeps neither the folder nor the variables, and passes its words through a shell.
ssh h1 "cd ${PWD@Q} && ${torchrun[*]@Q} --node-rank 1 ${*@Q}" &
"${torchrun[@]}" --node-rank 0 "$@"
wait $!
