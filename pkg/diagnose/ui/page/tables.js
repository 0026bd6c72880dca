// Services and nodes as tables.

const descending = (value) => (a, b) => (value(b) ?? 0) - (value(a) ?? 0);

function servicesView() {
  const shown = shownServices();
  const services = shown.filter((service) => !service.missing);
  const open = (service) => trafficOf(service.key).open;
  const rate = (service) => rateOf(service.key);
  const name = (service) => [
    dot(healthOf(service)),
    h("a.name", { href: link({ view: "network", service: service.key }) }, service.name),
    h("small", service.namespace),
    h("div.narrow", reachedAt(service)),
  ];
  const reachedAt = ({ addresses, ports, externalName, entrances }) => [
    h(
      "span.mono",
      externalName ??
        few(
          ports.map((port) => withPort(addresses[0] ?? "", port.port) + portSuffix(port)),
          2,
        ),
    ),
    h("small", few([...new Set(entrances.map((entrance) => entrance.label))], 2)),
  ];
  const endpoints = ({ endpoints, fault, servedBy }) => {
    const ready = endpoints.filter((endpoint) => endpoint.state === "ready").length;
    const nodes = [...new Set(endpoints.map((endpoint) => endpoint.node).filter(Boolean))].sort(compareNames);
    const text = endpoints.length ? `${number(ready)} of ${number(endpoints.length)} ready` : (servedBy ?? "none");
    return [h("span", { class: fault && "bad" }, text), nodes.length > 0 && h("small", `on ${few(nodes, 3)}`)];
  };
  const columns = [
    { title: "Name", cell: name, order: (a, b) => compareNames(a.name, b.name) },
    { title: "Type", cell: (service) => service.type, class: "wide", order: (a, b) => compareNames(a.type, b.type) },
    { title: "Addresses", cell: reachedAt, class: "wide" },
    { title: "Endpoints", cell: endpoints, order: descending((service) => service.endpoints.length) },
    {
      title: "Open",
      cell: (service) => (open(service) && number(open(service))) || "–",
      class: "number wide",
      order: descending(open),
    },
    { title: "Rate", cell: (service) => perSecond(rate(service)) || "–", class: "number", order: descending(rate) },
  ];
  const remark = "The rate counts TCP connections and requests through the ingress, summed over all nodes.";
  return section(
    "Services",
    remark,
    services.length ? list(columns, services, (service) => service.key) : empty("No Services."),
    hiddenServicesNote(shown),
  );
}

function nodesView() {
  const all = [...index().nodes];
  // Reorder nodes only if a broken one could otherwise be out of sight.
  if (all.length > MATRIX_COLUMNS) all.sort((a, b) => b.broken - a.broken);
  const exact = all.filter((node) => node.name === route.find);
  const nodes = exact.length ? exact : found(all, (node) => `${node.name} ${node.address} ${node.podCidrs}`);
  const agentOf = (node) => cluster.agents.get(node.name) ?? {};
  const state = (node) => {
    const problems = index().problems.filter((problem) => problem.node === node.name);
    const lines = problems.map(({ title, cause, fault }) =>
      h("small", { class: fault && "bad" }, h("b", title), " ", cause.replace(`${node.name}: `, "")),
    );
    return [node.ready && "Ready", lines];
  };
  const uplink = (node) => agentOf(node).link && [agentOf(node).link, h("small", `MTU ${agentOf(node).mtu}`)];
  const proxy = (node) =>
    agentOf(node).proxy && [agentOf(node).proxy, h("small", count(agentOf(node).frontends, "frontend"))];
  const columns = [
    {
      title: "Name",
      cell: (node) => [
        dot(node.broken ? "bad" : "good"),
        h("a.name", { href: link({ view: "network", find: node.name }) }, node.name),
      ],
    },
    { title: "State", cell: state },
    { title: "Address", cell: (node) => h("span.mono", node.address), class: "wide whole" },
    { title: "Pod network", cell: (node) => node.podCidrs.map((cidr) => h("div.mono", cidr)), class: "wide whole" },
    { title: "Link", cell: uplink, class: "wide whole" },
    { title: "Proxy", cell: proxy, class: "wide whole" },
    { title: "Pods", cell: (node) => number(node.pods), class: "number", order: descending((node) => node.pods) },
  ];
  if (!nodes.length) return section("Nodes", "", empty("No nodes."));
  return [
    section(
      "Nodes",
      "",
      list(columns, nodes, (node) => node.name),
    ),
    all.length > 1 &&
      section(
        "Paths between nodes",
        "How the pods of one node reach those of another, as reported by its agent.",
        matrix(nodes, all, (node) => [node.name, node.address], pathCell),
      ),
    featuresSection(),
  ];
}

function featuresSection() {
  const states = found([...cluster.features.keys()].sort(), (state) => state);
  if (!states.length) return false;
  const table = list([{ title: "State", cell: (state) => state }], states, (state) => state, "features");
  return section("Optional features", "As reported by the nodes that run them.", table);
}

function pathCell(from, to) {
  if (from === to) return h("span.cell.blank");
  const agent = cluster.agents.get(from.name);
  const path = agent?.otherPaths?.[to.name] ?? agent?.usualPath;
  if (!path) return h("span.cell", { title: agent?.error }, "unknown");
  const href = link({ view: "why", from: from.name, to: to.pod ?? to.name });
  // Agents stop probing a node that is down.
  const problem = path.problem ?? (!to.ready && cluster.agents.get(to.name)?.error);
  if (problem) return h("a.cell.bad", { href, title: problem }, "✕ unreachable");
  const attributes = { href, class: path.limited ? "warn" : "good", title: path.detail };
  return h(
    "a.cell",
    attributes,
    path.kind,
    path.mtu && h("small", `MTU ${path.mtu}`),
    h("small.wide", path.detail?.split(";")[0]),
  );
}
