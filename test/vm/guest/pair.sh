#!/bin/sh
# The check of test/vm/pair. Both machines run it, and the last digit of their Ethernet address tells them apart. Machine 1 runs the
# server and the clients; machine 2 runs an agent and an echo server, until it is turned off.
# shellcheck source=test/vm/guest/lib.sh
. /vm/lib.sh

number=$(cut -c 17 /sys/class/net/eth0/address)
ip address add "172.30.0.1$number/24" dev eth0
ip link set eth0 up
# `ip netns exec` mounts the file of a pod over it.
: >/etc/resolv.conf
ranges="--cluster-cidr=10.244.0.0/16,fd00:244::/56 --service-cluster-ip-range=10.96.0.0/12,fd00:96::/112"
# An emulated machine may not reach the default threshold.
flags="--node-name=m$number --node-ip=172.30.0.1$number --fast-path --fast-path-threshold=4 --disable=ingress"
page() { wget -qO- "http://127.0.0.1:10249/$1"; }
has_result() { sleep 1; page status | grep -E "tested with|FastPathUnavailable"; }
passes_self_test() {
  until_true "the self-test has a result" has_result
  contains "the status" "$(page status)" "tested with"
  echo "the self-test has passed"
}
cached_bytes() { page metrics | sed -n 's/^svcnet_fast_path_bytes_total //p'; }
# shellcheck disable=SC2016 # a program for awk
checksum_errors() { ip netns exec "$1" awk '/^(Tcp|Udp): [0-9]/ { sum += ($1 == "Tcp:" ? $16 : $8) } END { print sum }' /proc/net/snmp; }
# Makes a file available to the other machine.
share() { cat >"/tmp/next-$1" && mv "/tmp/next-$1" "/tmp/shared/$1"; }
# The pauses let the agents cache the connection before the bulk of the data.
slowly() { for _ in $(seq 40); do echo ping; sleep 0.05; done; }
mkdir /tmp/shared
httpd -p 9000 -h /tmp/shared

if [ "$number" = 2 ]; then
  until token=$(wget -qO- http://172.30.0.11:9000/token 2>/dev/null); do sleep 1; done
  # shellcheck disable=SC2086 # a list of flags
  svcnet agent --server https://172.30.0.11:6443 --token "$token" $flags >/tmp/agent.log 2>&1 &
  passes_self_test
  svcnet pod run echo --node-name m2 --label app=echo --container-port 7 -- socat TCP6-LISTEN:7,fork EXEC:cat,nofork >/tmp/echo.log 2>&1 &
  until_true "the pod exists" ip netns exec pod-default-echo true
  ip netns exec pod-default-echo socat UDP6-RECVFROM:7,fork PIPE &
  # As a client on the LAN, it enters at the other machine, which sends the packets back through the tunnel.
  (
    until wget -qO /tmp/data http://172.30.0.11:9000/data 2>/dev/null; do sleep 1; done
    { slowly; cat /tmp/data; } | socat -t 60 - TCP:172.30.0.11:30070 | md5sum | share lan
  ) &
  while :; do echo "$(cached_bytes) $(checksum_errors pod-default-echo)" | share report; sleep 1; done
fi

export KUBECONFIG=/etc/svcnet/kubeconfig.yaml
# shellcheck disable=SC2086 # lists of flags
svcnet server $ranges $flags >/tmp/server.log 2>&1 &
server=$!
until_true "the server is ready" grep "cluster is ready" /tmp/server.log
svcnet token create --role join --node m2 | grep -o "K10[^ ]*" | head -n 1 | share token
echo "the server is ready"
passes_self_test
svcnet pod run visitor --node-name m1 -- sleep 3600 >/tmp/visitor.log 2>&1 &
kubectl apply --validate=false -f - >/dev/null <<YAML
apiVersion: v1
kind: Service
metadata: {name: echo}
spec:
  type: NodePort
  clusterIP: 10.96.0.80
  clusterIPs: [10.96.0.80, "fd00:96::80"]
  ipFamilyPolicy: RequireDualStack
  selector: {app: echo}
  ports: [{name: tcp, port: 70, targetPort: 7, nodePort: 30070}, {name: udp, port: 70, targetPort: 7, protocol: UDP}]
YAML
visitor() { ip netns exec pod-default-visitor "$@"; }
answers() { [ "$(echo ping | visitor socat -t 5 - "$1")" = ping ]; }
head -c 8000000 /dev/urandom >/tmp/data

for address in 10.96.0.80 "[fd00:96::80]"; do
  echo "sending to $address"
  until_true "$address answers" answers "TCP:$address:70"
  expect "TCP to $address" "$({ slowly; cat /tmp/data; } | md5sum)" "$({ slowly; cat /tmp/data; } | visitor socat -t 60 - "TCP:$address:70" | md5sum)"
  until_true "$address answers over UDP" answers "UDP:$address:70"
  expect "UDP to $address" 40 "$(slowly | visitor socat -t 5 - "UDP:$address:70" | wc -l)"
done
sleep 5
wget -qO /tmp/report http://172.30.0.12:9000/report
read -r bytes errors </tmp/report
say "of 32 MB, the caches forwarded $(($(cached_bytes) / 1000000)) and $((bytes / 1000000)) MB"
for forwarded in "$(cached_bytes)" "$bytes"; do [ "$forwarded" -gt 24000000 ] || fail "a cache was bypassed"; done
expect "checksum errors in the pods" "0 0" "$(checksum_errors pod-default-visitor) $errors"

before=$(cached_bytes)
share data </tmp/data
until_true "the client on the LAN has finished" wget -qO /tmp/lan http://172.30.0.12:9000/lan
expect "TCP from the LAN" "$({ yes ping | head -n 40; cat /tmp/data; } | md5sum)" "$(cat /tmp/lan)"
sleep 5
forwarded=$(($(cached_bytes) - before))
say "of 16 MB from and to the LAN, the entry node's cache forwarded $((forwarded / 1000000)) MB"
[ "$forwarded" -gt 12000000 ] || fail "the entry node's cache was bypassed"

# Filters outlive a killed process, but their flows expire.
{ slowly; kill -KILL $server; slowly; slowly; cat /tmp/data; } | visitor socat -t 60 - TCP:10.96.0.80:70 >/tmp/echoed
expect "TCP across the kill" "$({ yes ping | head -n 120; cat /tmp/data; } | md5sum)" "$(md5sum </tmp/echoed)"
contains "before the cleanup" "$(tc qdisc show dev eth0)" clsact
contains "the cleanup" "$(svcnet cleanup --force)" "delete the eBPF filters of"
lacks "after the cleanup" "$(tc qdisc show)" clsact
