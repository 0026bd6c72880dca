use serde_json::{Value, json};

use super::*;

fn column(type_: &str, path: &str) -> Option<Column> {
    Column::parse(&json!({"name": "A", "type": type_, "jsonPath": path}))
}

fn cell(type_: &str, path: &str, object: &Value) -> Value {
    column(type_, path).unwrap().cell(object, 3600)
}

#[test]
fn paths_select_their_first_match() {
    let object = json!({
        "labels": {"a.b/c": "label"},
        "conditions": [
            {"type": "Synced", "status": "False", "n": 1, "on": false},
            {"type": "Ready (1)", "status": "True", "n": 2, "on": true, "deep": {"leaf": "found"}},
        ],
    });

    for (path, expected) in [
        (r".labels.a\.b/c", json!("label")),
        (r".labels['a\.b/c']", json!("label")),
        (".labels['a.b/c']", Value::Null),
        (".labels.*", json!("label")),
        (".conditions[*].status", json!("False")),
        (".conditions[-1].status", json!("True")),
        (".conditions[-1:].status", json!("True")),
        (".conditions[1,0].n", json!("2")),
        (".conditions[0]['none','type']", json!("Synced")),
        (".conditions[2].status", Value::Null),
        (".conditions[0:2:0].status", Value::Null),
        (".conditions[-9223372036854775808]", Value::Null),
        (r#".conditions[?(@.type=="Ready (1)")].status"#, json!("True")),
        (r".conditions[?(@.type == '\x53ynced')].status", json!("False")),
        (".conditions[?(@.n>=2)].n", json!("2")),
        (".conditions[?(@.n==2.0)].n", Value::Null),
        (".conditions[?(@.on==true)].n", json!("2")),
        (".conditions[?(@.type=Synced)].n", Value::Null),
        (".conditions[?(@.deep)].n", json!("2")),
        ("..leaf", json!("found")),
        (".", Value::Null),
    ] {
        assert_eq!(cell("string", path, &object), expected, "{path}");
    }
}

#[test]
fn cells_have_the_type_of_their_column() {
    for (type_, value, expected) in [
        ("string", json!(null), json!("<no value>")),
        ("string", json!(1e21), json!("1e+21")),
        ("string", json!(12_345_678.5), json!("1.23456785e+07")),
        ("string", json!(0.25), json!("0.25")),
        ("string", json!(["<a>", 1]), json!(r#"["\u003ca\u003e",1]"#)),
        ("integer", json!(2.9), json!(2)),
        ("integer", json!("2"), json!(null)),
        ("number", json!(2.5), json!(2.5)),
        ("boolean", json!("true"), json!(null)),
        ("date", json!("1970-01-01T00:30:00Z"), json!("30m")),
        ("date", json!("1970-01-01 00:30:00Z"), json!("<invalid>")),
        ("date", json!("0001-01-01T00:00:00Z"), json!("<unknown>")),
    ] {
        assert_eq!(
            cell(type_, ".a", &json!({"a": value})),
            expected,
            "{type_} {value}"
        );
    }
}

#[test]
fn malformed_paths_do_not_parse() {
    let long = ".a".repeat(PATH_BYTES_MAX);
    for path in [
        ".a[",
        ".a[x]",
        ".a[1:2:3:4]",
        ".a[?(@.b]",
        ".a....b",
        ".a\\",
        ".a 'b",
        ".a,b",
        &long,
    ] {
        assert!(column("string", path).is_none(), "{path}");
    }
}

#[test]
fn a_path_that_multiplies_its_matches_is_cut_off() {
    let object = json!({"a": (0..60).fold(json!(1), |inner, _| json!([inner]))});

    assert_eq!(cell("integer", &format!(".a{}", "[0]".repeat(60)), &object), 1);
    assert_eq!(
        cell("integer", &format!(".a{}", "[0,0]".repeat(60)), &object),
        Value::Null
    );
}
