// Renders the view that the URL selects, and handles user input.

const VIEWS = new Map([
  ["network", { title: "Network", key: "1", draw: networkView }],
  ["traffic", { title: "Traffic", key: "t", draw: trafficView }],
  ["services", { title: "Services", key: "2", draw: servicesView }],
  ["nodes", { title: "Nodes", key: "3", draw: nodesView }],
  ["policies", { title: "Policies", key: "4", draw: policiesView }],
  ["why", { title: "Why", key: "5", draw: whyView }],
]);
const COPIED_MS = 2000;
const form = byId("ask");
let frame;

function renderSoon() {
  frame ??= requestAnimationFrame(render);
}

function render() {
  frame = null;
  const focused = document.activeElement;
  const current = VIEWS.get(route.view) ?? VIEWS.get("network");
  const tab = ([view, entry]) =>
    h("a", { href: link({ view }), "aria-current": entry === current && "page" }, entry.title);
  show("tabs", [...VIEWS].map(tab));
  // The notice with an empty key means that the API server is not responding.
  const state = cluster.notices.has("") ? "lost" : connection.state;
  show("connection", dot({ live: "good", lost: "bad", connecting: "idle" }[state]), state);
  show("cluster", clusterLabel());
  showNamespaces();
  show("summary", summary());
  show("view", hasPicture && h("div", { "data-key": current.title }, current.draw()));
  document.querySelector("main").classList.toggle("stale", state === "lost");
  const faults = index().faults.length;
  document.title = `${faults ? `(${faults}) ` : ""}${current.title} · ${clusterLabel() ?? "svcnet"}`;
  // An element that moves loses the focus.
  if (focused?.isConnected && focused !== document.activeElement) focused.focus({ preventScroll: true });
}

function navigated() {
  if (takeKey()) follow();
  const before = route;
  route = readRoute();
  const isOtherView = route.view !== before.view;
  // An answer is only kept up to date while it is shown.
  if (isOtherView || route.service !== before.service) asked = {};
  byId("find").value = route.find ?? "";
  byId("question").hidden = route.view !== "why";
  for (const name of ["from", "to"]) form.elements[name].value = route[name] ?? "";
  render();
  if (isOtherView || route.page !== before.page) scrollTo(0, 0);
  document.querySelector(".followed")?.scrollIntoView({ block: "nearest" });
}

byId("find").addEventListener("input", ({ target }) => {
  const view = route.view === "why" ? "network" : route.view;
  history.replaceState(null, "", link({ view, sort: route.sort, find: target.value }));
  navigated();
});

form.addEventListener("submit", (event) => {
  event.preventDefault();
  const question = { from: form.elements.from.value.trim(), to: form.elements.to.value.trim() };
  history.pushState(null, "", link({ view: "why", ...question }));
  asked.query = null;
  ask(question, event.submitter?.name === "probe");
  navigated();
});

for (const type of ["focusin", "input"]) {
  form.addEventListener(type, ({ target }) => target.list && suggest(target));
}

byId("namespace").addEventListener("change", ({ target }) => {
  const ns = target.selectedOptions[0].dataset.namespace ?? "";
  location.hash = linkWith({ ...NO_PATH, ns, peer: null, page: 0 });
});

addEventListener("click", async ({ target }) => {
  const text = target.dataset?.copy;
  if (!text) return;
  await navigator.clipboard.writeText(text);
  copied = text;
  renderSoon();
  setTimeout(() => {
    if (copied === text) copied = null;
    renderSoon();
  }, COPIED_MS);
});

addEventListener("keydown", (event) => {
  if (event.target.matches("input, select") || event.ctrlKey || event.metaKey || event.altKey) return;
  const [view] = [...VIEWS].find(([, { key }]) => key === event.key) ?? [];
  if (event.key === "/") byId("find").select();
  else if (event.key === "Escape" && route.service) location.hash = linkWith(NO_PATH);
  else if (view) location.hash = link({ view });
  else return;
  event.preventDefault();
});

addEventListener("hashchange", navigated);
document.addEventListener("visibilitychange", follow);
takeKey();
navigated();
follow();
