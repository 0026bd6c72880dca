// The NetworkPolicy matrix. The server evaluates the policies (src/policy_matrix.rs).

function policiesView() {
  const table = cluster.policies.get("matrix");
  const title = "Allowed connections";
  if (!table) return section(title, "", h("p.empty", "No NetworkPolicies: all pods may connect to each other."));
  const groups = table.groups.map((group, place) => ({ ...group, place, id: `${group.namespace}/${group.names[0]}` }));
  const isShown = (group) => !route.ns || !group.namespace || isInScope(group.id);
  const matching = found(groups.filter(isShown), (group) => `${group.namespace} ${group.names}`);
  const verdictOf = (from, to) => table.verdicts[table.cells[from.place][to.place]];
  // A search or a namespace keeps the rows that match, and all columns, with these groups first.
  const destinations = [...new Set([...matching, ...groups])].filter((group) => !group.isIngress);
  const cell = (from, to) => {
    const verdict = verdictOf(from, to);
    if (!verdict) return h("span.cell.blank");
    const isChosen = route.from === from.id && route.to === to.id;
    const [look, text] = !verdict.ports
      ? ["good", "✓ all"]
      : verdict.ports.length
        ? ["some", verdict.ports[0] + (verdict.ports.length > 1 ? " …" : "")]
        : ["", "✕ denied"];
    const href = linkWith({ from: !isChosen && from.id, to: !isChosen && to.id });
    return h(
      "a.cell",
      { href, class: look, "aria-current": isChosen, "aria-label": verdictText(from, to, verdict) },
      text,
    );
  };
  const [from, to] = [route.from, route.to].map((id) => groups.find((group) => group.id === id));
  const omitted =
    table.omitted > 0 &&
    h("p.remark.dim", `${count(table.omitted, "more group")} not shown. Use the Why tab.`);
  const heading = (group) => [few(group.names, 3), group.namespace || "outside"];
  const content = matching.length ? matrix(matching, destinations, heading, cell) : empty("No pods.");
  return [
    section(
      title,
      "Pods that the policies treat alike share a row. Select a cell to see the reason.",
      content,
      from && to && chosenCell(from, to, verdictOf(from, to)),
      omitted,
    ),
    section("NetworkPolicies", "", policyList(table.policies)),
  ];
}

/** A pod that may connect to this one, if policies block other clients. */
function admittedClient(namespace, pod) {
  const { groups = [], cells, verdicts } = cluster.policies.get("matrix") ?? {};
  const isOfPod = (name) => pod === name || pod?.startsWith(`${name}-`);
  const to = groups.findIndex((group) => group.namespace === namespace && group.names.some(isOfPod));
  const access = groups.map((_, from) => verdicts[cells[from][to]]);
  if (!access.some((verdict) => verdict?.ports)) return null;
  const admits = (verdict) => verdict && verdict.ports?.length !== 0;
  return groups.find((group, from) => group.namespace && !group.isIngress && admits(access[from]))?.example;
}

function verdictText(from, to, { ports, policies, denyingRules }) {
  const ends = `${few(from.names, 3)} to ${few(to.names, 3)}`;
  if (!policies.length && !ports) return `${ends}: no policy isolates either end.`;
  if (ports?.length === 0) return `${ends}: denied by ${policies.join(", ")}.`;
  const by = policies.length ? ` by ${policies.join(", ")}` : "";
  const rest = denyingRules ? ` Other ports are denied by ${denyingRules.join(", ")}.` : "";
  return `${ends}: ${ports?.join(", ") ?? "all ports"} allowed${by}.${rest}`;
}

function chosenCell(from, to, verdict) {
  if (!verdict) return null;
  const source = from === to ? from.second : from.example;
  const question = { view: "why", from: source, to: withPort(to.address, verdict.example ?? to.port ?? 80) };
  return h(
    "p.remark",
    { role: "status" },
    verdictText(from, to, verdict),
    " ",
    h("a", { href: link(question) }, "Why?"),
  );
}

function policyList(all) {
  const inScope = all.filter((policy) => !route.ns || policy.tier || isInScope(policy.name));
  const policies = found(inScope, (policy) => `${policy.name} ${policy.selects}`);
  const rules = (lines) =>
    !lines ? h("span.dim", "not restricted") : lines.length ? lines.map((line) => h("div", line)) : "nothing";
  const columns = [
    { title: "Name", cell: (policy) => [h("a.name", policy.name), policy.tier && h("small", policy.tier)] },
    { title: "Selects", cell: (policy) => [policy.selects, h("small", count(policy.pods, "pod"))], class: "wide" },
    { title: "Ingress rules", cell: (policy) => rules(policy.ingress) },
    { title: "Egress rules", cell: (policy) => rules(policy.egress) },
  ];
  return policies.length ? list(columns, policies, (policy) => policy.name) : empty("");
}
