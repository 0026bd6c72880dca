// The URL holds the whole view state, as in `#/why?from=n1&to=web:80`. Every view therefore has a link, the browser's
// history works, and all controls are plain links.

let route = readRoute();

function readRoute() {
  const [, view, query] = location.hash.match(/^#\/(\w+)\??(.*)/) ?? [];
  return { ...Object.fromEntries(new URLSearchParams(query)), view: view ?? "network" };
}

/** The namespace filter applies to all views, so links keep it. */
function link({ view, ns = route.ns, ...choices }) {
  const given = Object.entries({ ...choices, ns }).filter(([, value]) => value);
  // These characters need no escape in a fragment, and links are easier to read without.
  const query = String(new URLSearchParams(given)).replace(/%2F|%3A/g, decodeURIComponent);
  return `#/${view}${query && "?"}${query}`;
}

/** A link to the current view with changed parameters. */
const linkWith = (changes) => link({ ...route, ...changes });
