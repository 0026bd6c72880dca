//! Endpoints close to the client: `trafficDistribution`, through the hints that the controllers write.

use svcnet_e2e::wait_until;

use crate::vantage::stage::Fixture;

const SERVICES: &str = "
apiVersion: v1
kind: Service
metadata: {name: zone}
spec:
  type: NodePort
  ipFamilyPolicy: RequireDualStack
  trafficDistribution: PreferSameZone
  selector: {app: web}
  ports: [{port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: node}
spec:
  type: NodePort
  ipFamilyPolicy: RequireDualStack
  trafficDistribution: PreferSameNode
  selector: {app: web}
  ports: [{port: 80}]
";

/// web2 is in the zone `left` with n1 and n2, web3 in the zone `right` with n3.
#[test]
fn slow_traffic_prefers_nearby_endpoints() {
    let fixture = Fixture::up(&[]);
    for (node, zone) in [("n1", "left"), ("n2", "left"), ("n3", "right")] {
        let label = format!("topology.kubernetes.io/zone={zone}");
        assert!(fixture.lab.kubectl(&["label", "node", node, &label]).ok);
    }

    fixture.lab.apply(SERVICES);
    fixture.check(
        "zone",
        "
        near far | vip | web2 kept
        web3     | vip | web3 by n3
        n1       | vip | web2 by n1
        n3       | vip | web3 by n3
        client   | n1  | web2 by n1
        client   | n3  | web3 by n3
        ",
    );

    // If the node has no endpoint of its own, the zone decides.
    fixture.check(
        "node",
        "
        near     | vip | web2 kept
        far      | vip | web2 kept
        web3     | vip | web3 by n3
        n2       | vip | web2 by n2
        client   | n3  | web3 by n3
        ",
    );

    // A zone without endpoints uses all endpoints of the other zones.
    assert!(fixture.lab.lab(&["pod", "rm"], &["web3"]).ok);
    wait_until("the pod is no longer an endpoint", || {
        let remaining = fixture
            .lab
            .value("endpoints/zone", "{.subsets[0].addresses[*].targetRef.name}");
        remaining.as_deref() == Some("web2")
    });

    for service in ["zone", "node"] {
        fixture.check(
            service,
            "
            near far | vip | web2 kept
            n3       | vip | web2 by n3
            client   | n3  | web2 by n3
            ",
        );
    }
}
