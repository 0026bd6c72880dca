#!/bin/sh
# The check of `test/vm/pair clocks`. Machine 1 runs the server and the test; machine 2 runs the commands that it is sent, among them an
# agent. The lab's kubelet runs the pods, and dates their conditions by its machine's clock, as a real one does.
# shellcheck source=test/vm/guest/lib.sh
. /vm/lib.sh

DAY=86400
number=$(cut -c 17 /sys/class/net/eth0/address)
ip address add "172.30.0.1$number/24" dev eth0
ip link set eth0 up
ip route add default dev eth0
: >/etc/resolv.conf
export XDG_RUNTIME_DIR=/run

step() { date -s "@$(($(date +%s) + $1))" >/dev/null; }
# start ROLE ARGUMENT…
start() {
  rm -f /tmp/svcnet.log
  svcnet "$@" --node-name="m$number" --node-ip="172.30.0.1$number" --disable=ingress >/tmp/svcnet.log 2>&1 &
  process=$!
}
stop() { kill "$process"; wait "$process"; }

if [ "$number" = 2 ]; then
  mkfifo /tmp/command /tmp/response
  socat -t 300 TCP-LISTEN:9000,fork SYSTEM:'cat >/tmp/command; cat /tmp/response' &
  set +e
  while :; do
    eval "$(cat /tmp/command)" >/tmp/output 2>&1
    cat /tmp/output >/tmp/response
  done
fi

export KUBECONFIG=/etc/svcnet/kubeconfig.yaml
m2() { echo "$*" | socat -t 300 - TCP:172.30.0.12:9000; }
trap 'm2 cat /tmp/svcnet.log >/tmp/m2.log' EXIT
# skew SECONDS: sets the clock of m2 relative to this one.
skew() { m2 date -s "@$(($(date +%s) + $1))" >/dev/null; }
agent() { m2 start agent --server https://172.30.0.11:6443 "$@"; }
agent_logs() { sleep 1; m2 cat /tmp/svcnet.log | grep "$1"; }
join() {
  agent --lab-pods=clocks --token "$(svcnet token create --role join --node m2 2>/dev/null | grep -o "K10[^ ]*" | head -n 1)"
  until_true "m2 has joined" agent_logs "joined the cluster"
}
answers() { timeout 10 wget -qO- http://10.96.0.80 | grep "Version: $1"; }
findings() { sleep 2; svcnet status >/tmp/status.log 2>&1 || true; cat /tmp/status.log; }
reports_skew() { findings | grep "m2: its clock is about .* $1"; }
# Clocks that count instructions drift apart.
reports_no_clock() { skew 0; findings | grep m2 && ! grep -iw clock /tmp/status.log; }

# roll_out VERSION
roll_out() {
  kubectl apply --validate=false -f - >/dev/null <<YAML
apiVersion: apps/v1
kind: Deployment
metadata: {name: shop}
spec:
  replicas: 2
  selector: {matchLabels: {app: shop}}
  template:
    metadata: {labels: {app: shop}}
    spec:
      nodeSelector: {kubernetes.io/hostname: m2}
      containers: [{name: shop, image: "myapp:$1"}]
---
apiVersion: v1
kind: Service
metadata: {name: shop}
spec: {clusterIP: 10.96.0.80, selector: {app: shop}, ports: [{port: 80}]}
YAML
  kubectl rollout status deployment/shop --timeout=240s >/tmp/rollout.log || fail "the rollout of $1: $(kubectl get deployments,pods)"
  until_true "$1 answers from m2" answers "$1"
  say "$1 is rolled out; m1: $(date -Iminutes), m2: $(m2 date -Iminutes)"
}

start server
until_true "the server is ready" grep "cluster is ready" /tmp/svcnet.log
until_true "m2 is up" m2 true

# The extra hour exceeds the backdating of certificates.
skew $((-DAY - 3600))
join
roll_out v1
kubectl logs deployment/shop >/dev/null 2>/tmp/kubectl.log
until_true "status reports that m2 is behind" reports_skew behind
say "$(cat /tmp/until)"
lacks "the status" "$(svcnet status -o json)" NodeNotReady

m2 stop
skew $DAY
join
roll_out v2
until_true "status reports that m2 is ahead" reports_skew ahead
say "$(cat /tmp/until)"

skew 0
roll_out v3
until_true "status reports no clock" reports_no_clock

# The server's clock falls behind while it runs, and is corrected.
step $((-DAY))
roll_out v4
step $DAY
roll_out v5
until_true "status reports no clock" reports_no_clock

# By the clock of m2, all of its certificates have expired. It now pretends to have a real kubelet.
m2 stop
skew $((400 * DAY))
# Debian 12's kubectl has no --subresource.
kubectl get --raw /api/v1/nodes/m2 | sed 's/"kubeletVersion":"[^"]*"/"kubeletVersion":"v1.36.0"/; s/"resourceVersion":"[^"]*"/"resourceVersion":""/' |
  kubectl replace --validate=false --raw /api/v1/nodes/m2/status -f - >/dev/null
m2 "mkdir -p /var/lib/svcnet/kubelet; touch /var/lib/svcnet/kubelet/serving.pem"
agent
until_true "the kubelet of m2 has a certificate" agent_logs "renewed the kubelet's serving certificate"
contains "the log of m2" "$(m2 cat /tmp/svcnet.log)" "this host's clock says"
lacks "the log of m2" "$(m2 cat /tmp/svcnet.log)" "token create"
m2 stop
agent
until_true "status reports that m2 is ahead" reports_skew ahead
until_true "m2 runs its roles" agent_logs "peer is up"
sleep 10
lacks "the log of m2" "$(m2 cat /tmp/svcnet.log)" "renewed the node's certificate"
lacks "the log of m2" "$(m2 cat /tmp/svcnet.log)" "renewed the kubelet's serving certificate"
cached_until=$(m2 svcnet kubelet-credentials /var/lib/svcnet/agent/kubeconfig.yaml | sed 's/.*"expirationTimestamp":"\([^T]*\).*/\1/')
[ "$(date -d "$cached_until" +%s)" -le $(($(date +%s) + 365 * DAY)) ] || fail "a kubelet would cache its certificate until $cached_until"

stop
lacks "the status of m2 without a server" "$(m2 svcnet status)" "token create"

# Both machines were off for 400 days.
m2 stop
step $((400 * DAY))
start server
until_true "the server is ready" grep "cluster is ready" /tmp/svcnet.log
agent
until_true "m2 has a new certificate" agent_logs "renewed the node's certificate"
lacks "the log of m2" "$(m2 cat /tmp/svcnet.log)" "token create"
