// The headline, and the findings of `svcnet status`.

/** With more findings, only the chosen one shows its remedy. */
const EXPANDED_MAX = 2;
const FINDINGS_PER_PAGE = 10;

function summary() {
  const notices = [...cluster.notices.values()];
  if (connection.state === "lost") notices.unshift(connection.reason);
  const remarks = notices.map((notice) => h("p.notice", { role: "alert" }, notice));
  if (!hasPicture) return [h("h1", connection.state === "lost" ? "Not connected" : "Reading the cluster…"), remarks];

  const { faults } = index();
  const nodes = h("span.whole", `on ${count(cluster.nodes.size, "node")}`);
  const extent = [count(cluster.services.size, "Service"), " ", nodes];
  const problems = h("a.bad", { href: link({ view: "network" }) }, count(faults.length, "problem"));
  const sentence = faults.length ? [problems, " among ", extent] : ["No problems among ", extent];
  const hasFigures = [...cluster.agents.values()].some((agent) => !agent.error);
  return [h("div.headline", h("h1", sentence), hasFigures && h("p.figures", figures())), remarks];
}

function figures() {
  const traffic = [...cluster.traffic.values()];
  const figure = (field, words) => h("span", h("b", number(sum(traffic, (row) => row[field]))), " ", words);
  const [errors, responses] = ["errors", "count"].map((field) => sum([...cluster.responses.values()], (r) => r[field]));
  const denied = [...cluster.flows.values()].filter((flow) => flow.denied).length;
  const href = link({ view: "traffic" });
  return [
    figure("open", ["open", h("span.wide", " connections")]),
    figure("rate", "connections/s"),
    figure("requests", "requests/s"),
    errors > 0 && h("a.bad", { href }, h("b", percent(errors, responses)), " errors"),
    denied > 0 && h("a.denied", { href }, h("b", number(denied)), " denied"),
  ];
}

const findingKey = ({ id, object, target, node }) => `${id}:${object.name}:${target ?? node ?? ""}`;

function problemList() {
  const findings = found(index().problems, ({ id, title, text }) => `${id} ${title} ${text}`);
  const [shown, pager] = paged(findings, FINDINGS_PER_PAGE, { choice: "problems" });
  const isExpanded = (finding) =>
    route.finding ? findingKey(finding) === route.finding : shown.length <= EXPANDED_MAX || finding === shown[0];
  const items = shown.map((finding) => findingItem(finding, isExpanded(finding)));
  return shown.length > 0 && h("section.problems", { "aria-label": "Problems" }, h("ul", items), pager);
}

function findingItem(finding, isExpanded) {
  const { id, severity, title, object, cause, remedy, command, node, causedBy } = finding;
  const toggle = { href: linkWith({ finding: isExpanded ? "none" : findingKey(finding) }) };
  const heading = h(
    "a.heading",
    { ...toggle, "aria-expanded": String(isExpanded) },
    h("strong", title),
    h("span.object", object.name && `${object.kind} ${object.name}`),
    !isExpanded && h("span.excerpt.wide", cause),
  );

  // The command gets a line of its own.
  const advice = command && remedy.endsWith(command) ? remedy.slice(0, -command.length).trim() : remedy;
  const place = node && !/^(kubectl|svcnet) /.test(command) && `on ${node}`;
  const details = h(
    "dl",
    h("dt", "Cause"),
    h("dd.cause", cause),
    causedBy && h("dt", "Due to"),
    causedBy && h("dd", `${causedBy.id} (${causedBy.object.name || causedBy.object.kind})`),
    h("dt", "Remedy"),
    h("dd", advice && h("p", advice), command && commandLine(command, place)),
  );
  return h(
    "li",
    { class: [finding.fault && "fault", causedBy && "effect", isExpanded && "expanded"], "data-key": finding.text },
    dot({ error: "bad", warning: "warn" }[severity] ?? "idle", severity),
    heading,
    h("code.wide", { title: "Identifier in docs/findings.md" }, id),
    h("a.why", { href: explanationOf(finding) }, "Why?"),
    isExpanded && details,
  );
}

function explanationOf({ kind, object, service, node, target }) {
  if (target) return link({ view: "why", from: "outside", to: target });
  const { services } = index();
  const origin = `${object.kind} ${object.name}`;
  const named =
    services.find(({ key }) => key === service) ??
    services.find(({ entrances }) => entrances.some((entrance) => entrance.origin === origin));
  if (!named && (node || kind === "node")) return link({ view: "nodes", find: node });
  if (!named) return link({ view: "services", find: kind === "loadBalancer" && "LoadBalancer" });

  const wanted = { certificate: "HTTPS", loadBalancer: "LB" }[kind];
  const entrance = named.entrances.find((entrance) => entrance.origin === origin || entrance.kind === wanted);
  return link({ view: "why", ...questionAbout(named, entrance) });
}
