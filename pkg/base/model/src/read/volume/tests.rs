use super::*;

fn read<T>(parse: fn(&ObjectMeta, &Map<String, Value>) -> T, object: &Value) -> T {
    let meta = serde_json::from_value(object["metadata"].clone()).unwrap();
    parse(&meta, object.as_object().unwrap())
}

fn claim(class: Option<&str>) -> Claim {
    let spec = json!({
        "storageClassName": class,
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "1Gi"}},
        "selector": {"matchLabels": {"disk": "ssd"}},
    });
    read(Claim::of, &json!({"metadata": {"name": "data"}, "spec": spec}))
}

fn volume(name: &str, field: &str, value: Value) -> Volume {
    let mut spec =
        json!({"storageClassName": "a", "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "2Gi"}});
    spec[field] = value;
    let metadata = json!({"name": name, "labels": {"disk": name}});
    read(Volume::of, &json!({"metadata": metadata, "spec": spec}))
}

#[test]
fn a_volume_must_offer_all_that_a_claim_requests() {
    for (field, value, expected) in [
        ("capacity", json!({"storage": "1024Mi"}), None),
        ("capacity", json!({"storage": "1G"}), Some(Mismatch::Size)),
        ("storageClassName", json!(""), Some(Mismatch::Class)),
        ("volumeMode", json!("Block"), Some(Mismatch::VolumeMode)),
        ("accessModes", json!(["ReadOnlyMany"]), Some(Mismatch::AccessMode)),
        ("accessModes", json!(["ReadOnlyMany", "ReadWriteOnce"]), None),
        (
            "volumeAttributesClassName",
            json!("gold"),
            Some(Mismatch::AttributesClass),
        ),
    ] {
        let mismatch = claim(Some("a")).mismatch(&volume("ssd", field, value));
        assert_eq!(mismatch, expected, "{field}");
    }

    let tape = volume("tape", "volumeMode", json!("Filesystem"));
    assert_eq!(claim(Some("a")).mismatch(&tape), Some(Mismatch::Selector));
}

fn volume_of_size(size: &str) -> Volume {
    volume("ssd", "capacity", json!({"storage": size}))
}

#[test]
fn the_smallest_unclaimed_volume_is_the_best_match() {
    let claimed = volume("ssd", "claimRef", json!({"name": "other"}));
    let volumes = [
        volume_of_size("10Gi"),
        volume_of_size("1Mi"),
        claimed,
        volume_of_size("3Gi"),
    ];

    assert_eq!(claim(Some("a")).best_match(volumes.iter()), Some(&volumes[3]));
}

fn class_name(requested: Option<&str>, classes: &[Class]) -> Option<String> {
    claim(requested)
        .class_among(classes.iter())
        .map(|class| class.name)
}

#[test]
fn a_claim_without_a_class_gets_the_default_or_the_built_in_one() {
    let annotations = json!({ANNOTATIONS_DEFAULT_CLASS[0]: "true"});
    let fast = [read(
        Class::of,
        &json!({"metadata": {"name": "fast", "annotations": annotations}}),
    )];

    assert_eq!(class_name(None, &fast).as_deref(), Some("fast"));
    assert_eq!(class_name(None, &[]).as_deref(), Some(BUILT_IN_CLASS));
    assert_eq!(class_name(Some(""), &fast), None);
    assert_eq!(class_name(Some("slow"), &fast), None);
}

#[test]
fn zone_labels_restrict_only_nodes_that_have_one() {
    let beta = "failure-domain.beta.kubernetes.io/zone";
    for (volume_labels, node_labels, expected) in [
        (json!({LABEL_ZONE: "a"}), json!({}), true),
        (json!({LABEL_ZONE: "a"}), json!({LABEL_ZONE: "a"}), true),
        (json!({LABEL_ZONE: "a"}), json!({LABEL_ZONE: "b"}), false),
        (json!({LABEL_ZONE: "a"}), json!({LABEL_REGION: "a"}), false),
        (json!({LABEL_ZONE: "a"}), json!({beta: "a"}), false),
        (json!({beta: "a"}), json!({LABEL_ZONE: "a"}), true),
        (json!({LABEL_ZONE: "a__b"}), json!({LABEL_ZONE: "b"}), true),
        (json!({LABEL_ZONE: "a____c"}), json!({LABEL_ZONE: "b"}), true),
        (json!({}), json!({LABEL_ZONE: "b"}), true),
    ] {
        let volume = read(Volume::of, &json!({"metadata": {"labels": volume_labels}}));
        let labels: Labels = serde_json::from_value(node_labels).unwrap();
        assert_eq!(
            volume.shares_zone_with(&labels),
            expected,
            "{volume_labels} {labels:?}"
        );
    }
}
