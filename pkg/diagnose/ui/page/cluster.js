// The browser's copy of the dashboard state (src/view_model.rs), and the stream that updates it.

const TABLES =
  "services entrances traffic responses flows gaps nodes agents problems features notices policies".split(" ");
const cluster = Object.fromEntries(TABLES.map((name) => [name, new Map()]));
/** `state` is connecting, live or lost; `reason` says why it is lost. */
let connection = { state: "connecting" };
let hasPicture = false;
let clusterName;

/** Connections and requests per second in the last samples, by Service. */
const rateHistory = new Map();
/** One minute of history at the default interval. */
const SAMPLES = 30;
const RETRY_MS = 2000;

/** Takes the `svcnet ui` access key from the URL. It is removed from there, so that links can be shared. */
function takeKey() {
  const key = location.hash.match(/^#key=(\w+)/)?.[1];
  if (!key) return false;
  localStorage.setItem("key", key);
  history.replaceState(null, "", "#/network");
  return true;
}

/** Requests a path relative to the dashboard's URL, which a proxy may have moved. */
async function request(path, signal) {
  const headers = { "Svcnet-Page": localStorage.getItem("key") ?? "none" };
  const response = await fetch(location.pathname.replace(/\/*$/, "/") + path, { headers, signal });
  if (response.ok) return response;
  const refusal = await response.json().catch(() => ({}));
  throw new Error(refusal.message ?? `${response.status} ${response.statusText}`);
}

async function* lines(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let partial = "";
  for (let chunk; !(chunk = await reader.read()).done;) {
    const pieces = chunk.value.split("\n");
    pieces[0] = partial + pieces[0];
    partial = pieces.pop();
    yield* pieces.filter(Boolean);
  }
}

/** Each line of the stream has the rows that changed, by table and key. `null` removes a row. */
function applyChanges(changes, isFirst) {
  for (const name of TABLES) {
    if (isFirst) cluster[name].clear();
    for (const [key, row] of Object.entries(changes[name] ?? {})) {
      if (row === null) cluster[name].delete(key);
      else cluster[name].set(key, row);
    }
  }
  if (isFirst || changes.services || changes.entrances || changes.problems || changes.nodes) indexed = null;
  if (isFirst) clusterName = changes.clusterName;
  if (changes.sample) recordRates();
  if (changes.services || changes.entrances || changes.problems || changes.policies) answerMayHaveChanged();
}

function recordRates() {
  for (const key of new Set([...rateHistory.keys(), ...cluster.traffic.keys()])) {
    const rates = [...(rateHistory.get(key) ?? []), rateOf(key)].slice(-SAMPLES);
    if (rates.some(Boolean)) rateHistory.set(key, rates);
    else rateHistory.delete(key);
  }
}

let stream;

/** Streams changes while the tab is visible. A hidden tab puts no load on the cluster. */
async function follow() {
  stream?.abort();
  if (document.hidden) return;
  const { signal } = (stream = new AbortController());
  while (!signal.aborted) {
    let reason = "The server has closed the connection.";
    try {
      let isFirst = true;
      for await (const line of lines(await request("changes", signal))) {
        const changes = JSON.parse(line);
        if (changes.error) {
          // Clear data that this user may no longer read.
          applyChanges({}, true);
          hasPicture = false;
          throw new Error(changes.error);
        }
        applyChanges(changes, isFirst);
        [isFirst, hasPicture, connection] = [false, true, { state: "live" }];
        renderSoon();
      }
    } catch (error) {
      reason = error instanceof TypeError ? "The dashboard server is not responding." : error.message;
    }
    if (signal.aborted) return;
    connection = { state: "lost", reason };
    renderSoon();
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}

let indexed = null;

/** Problems, Services and nodes in display order, broken ones first. Computed once per change. */
function index() {
  if (indexed) return indexed;
  // The keys sort errors first, and causes before their effects.
  const problems = [...cluster.problems.keys()].sort().map((key) => cluster.problems.get(key));
  const faults = problems.filter((problem) => problem.fault);
  // A finding about a route marks that route, and leaves the Service's other routes unmarked.
  const isOfRoute = ({ object }) => /^Ingress$|Route$/.test(object.kind);
  const faultOf = new Map(faults.filter((fault) => !isOfRoute(fault)).map((fault) => [fault.service, fault]));
  const routeKey = ({ object, service }) => `${object.kind} ${object.name} ${service}`;
  const routeFaults = new Map(faults.map((fault) => [routeKey(fault), fault.cause]));
  // A finding does not list its paths. If only some of them refer to a missing port, those have a `problem` already.
  const withFinding = (service) => (entrance, _, all) => {
    const cause = routeFaults.get(`${entrance.origin} ${service}`);
    const isMarked = ({ origin, problem }) => problem && origin === entrance.origin;
    return cause && !all.some(isMarked) ? { ...entrance, problem: cause } : entrance;
  };
  const faultyNodes = new Set(faults.map((fault) => fault.node));
  const services = [...new Set([...cluster.services.keys(), ...cluster.entrances.keys()])].map((key) => {
    const [namespace, name] = key.split("/");
    const service = cluster.services.get(key) ?? { missing: true, addresses: [], ports: [], endpoints: [] };
    const entrances = (cluster.entrances.get(key) ?? []).map(withFinding(key));
    const fault = faultOf.get(key);
    const isBroken = fault || entrances.some((entrance) => entrance.problem);
    const rank = isBroken ? 0 : SYSTEM.test(key) ? 3 : entrances.length ? 1 : 2;
    return { ...service, key, namespace, name, entrances, fault, isBroken, rank };
  });
  services.sort((a, b) => a.rank - b.rank || (a.key < b.key ? -1 : 1));
  const nodes = [...cluster.nodes].map(([name, node]) => ({
    ...node,
    name,
    broken: !node.ready || faultyNodes.has(name),
  }));
  nodes.sort((a, b) => compareNames(a.name, b.name));
  const namespaces = new Set(services.map((service) => service.namespace));
  return (indexed = { problems, faults, services, nodes, namespaces });
}

function searchText(service) {
  service.text ??= [
    service.key,
    service.type,
    service.addresses,
    service.externalName,
    service.entrances.map((entrance) => [entrance.label, entrance.addresses]),
    service.endpoints.map((endpoint) => [endpoint.pod, endpoint.node, endpoint.addresses]),
  ].join(" ");
  return service.text;
}

const trafficOf = (key) => cluster.traffic.get(key) ?? {};
/** Connections through the Service's addresses, and requests through the ingress, which bypasses these. */
const rateOf = (key) => (trafficOf(key).rate ?? 0) + (trafficOf(key).requests ?? 0);
const isDown = (node) => cluster.nodes.get(node)?.ready === false;
const portSuffix = (port) => (port.protocol === "TCP" ? "" : `/${port.protocol.toLowerCase()}`);
const withPort = (address, port) => `${address.includes(":") ? `[${address}]` : address}:${port}`;

function healthOf(service) {
  if (service.fault || service.missing) return "bad";
  if (service.isBroken || responseHealth(service)) return "warn";
  if (service.endpoints.some((endpoint) => endpoint.state === "not ready")) return "warn";
  return service.endpoints.length || service.servedBy ? "good" : "idle";
}
