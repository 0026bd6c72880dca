// Explains the map's lines and marks, with the same elements that the map uses.

function legend(keys) {
  const line = (wire) => h("svg", { width: 26, height: 9, "aria-hidden": true }, stroke(wire, "M0 4.5H26"));
  const entries = {
    healthy: [dot("good"), "healthy"],
    attention: [dot("warn"), "pods not ready, or errors"],
    broken: [dot("bad"), "broken"],
    traffic: [line(wireOf(null, 1)), "traffic"],
    errors: [line(wireOf("warn", 1)), "some 5xx"],
    failing: [line(wireOf("bad", 1)), "failing"],
    unanswered: [line(wireOf("bad", 1)), "no reply"],
    denied: [line(wireOf("denied")), "denied by a NetworkPolicy"],
    isolated: [denyMark(), "pod with drops"],
    sparkline: [sparkline([3, 4, 2, 5, 6, 4, 5, 7, 3, 4, 6, 5], 12), "rate over the last minute"],
  };
  const items = (keys ?? Object.keys(entries).filter((key) => key !== "unanswered")).map((key) => entries[key]);
  return h(
    "ul.legend",
    { "aria-label": "Legend" },
    items.map((item) => h("li", item)),
  );
}
