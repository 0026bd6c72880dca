// Traffic between workloads, and NetworkPolicy drops (src/flows.rs).

const EDGES_MAX = 40;
const PEER_KINDS = {
  workload: ["POD", "Pods of one workload"],
  service: ["SVC", "A Service whose endpoint is not a pod"],
  nodes: ["HOST", "Processes on the nodes, such as the ingress and probes"],
  ingress: ["HOST", "The ingress"],
  unknown: ["POD", "Addresses of deleted pods"],
  external: ["EXT", "Outside the cluster"],
};

const peerKey = ({ namespace, name }) => (namespace ? `${namespace}/${name}` : name);
const peerId = (peer) => `${peer.kind}:${peerKey(peer)}`;
const peerNamespace = ({ namespace }) => namespace !== "default" && namespace;
const isUnanswered = ({ unanswered, open, closed }) => unanswered > 0 && open + closed === 0;
const whyLink = ({ example: [from, to] }) => link({ view: "why", from, to });

/** By default, traffic with a system object at either end is hidden, unless it is denied. */
function isFlowInScope({ from, to, via, denied }) {
  const keys = [from, to].filter(({ namespace }) => namespace).map(peerKey);
  if (via) keys.push(via);
  if (!route.ns) return Boolean(denied) || keys.every(isInScope);
  return route.ns === ALL_NAMESPACES || keys.some(isInScope);
}

function flowWire(flow, isOffPath) {
  if (flow.denied) return wireOf("denied", 0, isOffPath);
  // A client that has connected within the last minute is active, even if its rate is now zero.
  return wireOf(isUnanswered(flow) ? "bad" : null, flow.rate + flow.open || 1, isOffPath);
}

function flowLoad(flow) {
  if (flow.denied) return "denied";
  return isUnanswered(flow) ? "no reply" : loadText(flow) || `${number(flow.closed)}/min`;
}

function denialText({ denied: { isEgress, policies, domains, ageSeconds } }) {
  const by = policies.length ? few(policies, 3) : "a policy that no longer applies";
  const to = domains ? `to ${few(domains, 3)} ` : "";
  return `${to}by ${by} (${isEgress ? "egress" : "ingress"}), ${ago(ageSeconds)}`;
}

function trafficView() {
  const text = ({ from, to, via, ports }) => [peerKey(from), peerKey(to), via, ports].join(" ");
  const inScope = [...cluster.flows].map(([id, flow]) => ({ ...flow, id })).filter(isFlowInScope);
  // A stable order: rows must not move with every sample.
  const rank = (flow) => (flow.denied ? 0 : isUnanswered(flow) ? 1 : 2);
  const flows = found(inScope, text).sort((a, b) => rank(a) - rank(b) || compareNames(a.id, b.id));
  const chosen = flows.filter(({ from, to }) => [from, to].map(peerId).includes(route.peer));

  const nothing = cluster.gaps.has("flows") ? "No connections are known." : "No connections within the last minute.";
  const content = flows.length ? [flowGraph(flows, chosen), flowTable(chosen.length ? chosen : flows)] : empty(nothing);
  const remark = "Connections in the last minute, from conntrack. Select a workload to see only its traffic.";
  return [section("Traffic between workloads", remark, content, gapNotes("flows", "drops", "limit")), routesSection()];
}

/** Clients on the left, servers on the right. Drops and the chosen peer's flows take precedence over busy ones. */
function flowGraph(flows, chosen) {
  const weight = (flow) => (chosen.includes(flow) ? 2e9 : flow.denied ? 1e9 : 0) + flow.open + flow.closed;
  const kept = new Set([...flows].sort(descending(weight)).slice(0, EDGES_MAX));
  const edges = flows.filter((flow) => kept.has(flow));
  const peersAt = (end) => [...new Map(edges.map((edge) => [peerId(edge[end]), edge[end]])).values()];
  const placeIn = (peers, peer) => peers.findIndex((other) => peerId(other) === peerId(peer));

  // Each peer is placed at the mean position of its counterparts, which avoids most crossings.
  const arranged = (end, otherEnd, others) => {
    const meanPlace = (peer) => {
      const own = edges.filter((edge) => peerId(edge[end]) === peerId(peer));
      return sum(own, (edge) => placeIn(others, edge[otherEnd])) / own.length;
    };
    const placed = peersAt(end).map((peer) => [meanPlace(peer), peer]);
    return placed.sort(([a], [b]) => a - b).map(([, peer]) => peer);
  };
  const byName = peersAt("from").sort((a, b) => compareNames(peerId(a), peerId(b)));
  const clients = arranged("from", "to", arranged("to", "from", byName));
  const servers = arranged("to", "from", clients);

  const height = Math.max(clients.length, servers.length) * ROW;
  const middle = (peers, peer) => ((placeIn(peers, peer) + 0.5) * height) / peers.length;
  const curve = (edge) => {
    // An allowed and a denied flow between the same workloads must not cover each other.
    const [from, to] = [middle(clients, edge.from), middle(servers, edge.to)].map((y) => y + (edge.denied ? 5 : 0));
    const wire = flowWire(edge, chosen.length > 0 && !chosen.includes(edge));
    return stroke(wire, `M0 ${from}C50 ${from} 50 ${to} 100 ${to}`);
  };
  const svg = { viewBox: `0 0 100 ${height}`, preserveAspectRatio: "none", height, "aria-hidden": true };
  const omitted = flows.length - edges.length;
  return [
    h(
      "div.graph",
      h("small", "Clients"),
      h("small.servers", "Servers"),
      h("div.peers", clients.map(peerChip)),
      h("svg", svg, edges.map(curve)),
      h("div.peers", servers.map(peerChip)),
    ),
    omitted > 0 && h("p.remark.dim", `${count(omitted, "more flow")} shown only in the table.`),
    legend(["traffic", "unanswered", "denied"]),
  ];
}

function peerChip(peer) {
  const [id, [kind, description]] = [peerId(peer), PEER_KINDS[peer.kind]];
  const isChosen = id === route.peer;
  const href = linkWith({ peer: !isChosen && id, page: 0 });
  return h(
    "a.chip",
    { href, "data-key": id, "aria-current": isChosen, title: `${peerKey(peer)}\n${description}` },
    h("b", kind),
    h("span", peer.name),
    h("small", peerNamespace(peer)),
  );
}

function flowTable(flows) {
  const peer = (peer) => [h("span.name", peer.name), h("small", peer.namespace)];
  const ports = ({ ports, via }) => [h("span.mono", few(ports, 3)), via && h("small", `via Service ${via}`)];
  const state = (flow) => {
    if (flow.denied) return [h("mark.denied", "denied"), h("small", denialText(flow))];
    const waiting = flow.unanswered > 0 && h("small", `${count(flow.unanswered, "connection")} without a reply`);
    return [isUnanswered(flow) ? h("mark.bad", "no reply") : h("mark.good", "forwarded"), waiting];
  };
  const figure = (title, field, text) => ({
    title,
    cell: (flow) => (flow[field] > 0 ? text(flow[field]) : "–"),
    class: "number wide",
    order: descending((flow) => flow[field]),
  });
  const columns = [
    { title: "Client", cell: ({ from }) => peer(from) },
    { title: "Server", cell: ({ to, ports }) => [peer(to), h("small.narrow", `port ${few(ports, 2)}`)] },
    { title: "Port", cell: ports, class: "wide" },
    { title: "State", cell: state },
    figure("Open", "open", number),
    figure("Rate", "rate", perSecond),
    figure("Last minute", "closed", number),
    { title: "", cell: (flow) => flow.example && h("a", { href: whyLink(flow) }, "Why?"), class: "number" },
  ];
  return h(
    "div.flows",
    list(columns, flows, (flow) => flow.id),
  );
}
