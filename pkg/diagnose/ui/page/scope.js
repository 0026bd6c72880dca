// The cluster's name, and the namespace filter: `route.ns` is a namespace, `*` for all, or absent to hide system objects.

const SYSTEM = /^(kube-system|metallb-system|ingress-nginx|svcnet-system)\/|^default\/kubernetes$/;
const ALL_NAMESPACES = "*";

/** Whether the filter shows an object with this `namespace/name`. A search includes system objects. */
function isInScope(key) {
  if (!route.ns) return Boolean(route.find) || !SYSTEM.test(key);
  return route.ns === ALL_NAMESPACES || key.startsWith(`${route.ns}/`);
}

/** The Services that match the filter and the search. The default filter hides nothing that is broken. */
function shownServices() {
  const isShown = ({ key, isBroken }) => isInScope(key) || key === route.service || (isBroken && !route.ns);
  return found(index().services.filter(isShown), searchText);
}

function hiddenServicesNote(shown) {
  const hidden = route.ns || route.find ? 0 : index().services.length - shown.length;
  const all = h("a", { href: linkWith({ ns: ALL_NAMESPACES }) }, "Show all");
  return hidden > 0 && h("p.remark.hidden-note", `${count(hidden, "system Service")} hidden. `, all);
}

function showNamespaces() {
  const peers = [...cluster.flows.values()].flatMap(({ from, to }) => [from.namespace, to.namespace]);
  const names = new Set([...index().namespaces, ...peers, route.ns]);
  const own = [...names].filter((name) => name && name !== ALL_NAMESPACES).sort();
  const option = (value, text) => h("option", { "data-key": `ns ${value}`, "data-namespace": value }, text);
  show(
    "namespace",
    option("", "All but system"),
    option(ALL_NAMESPACES, "All namespaces"),
    own.map((name) => option(name, name)),
  );
  const select = byId("namespace");
  const chosen = [...select.options].findIndex(({ dataset }) => (dataset.namespace ?? "") === (route.ns ?? ""));
  // Setting it would disturb an open list.
  if (select.selectedIndex !== chosen) select.selectedIndex = chosen;
}

/** Without a name from the kubeconfig or the lab, the API server identifies the cluster. */
function clusterLabel() {
  const server = cluster.services.get("default/kubernetes")?.endpoints[0];
  return clusterName ?? (server && [server.node, server.addresses[0]].filter(Boolean).join(" · "));
}
