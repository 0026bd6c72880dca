//! The variable `self` of the tests.

use serde_json::json;
use svcnet_cel::{Budget, Env, ListKind, Program, Type, Value};

fn object<const N: usize>(name: &str, fields: [(&str, Type); N]) -> Type {
    Type::object(name, fields.map(|(name, field)| (name.to_owned(), field)))
}

fn bounded_string() -> Type {
    Type::String.bounded(40)
}

/// With the bounds that Kubernetes derives from `maxLength: 10` (four bytes each) and `maxItems: 5`.
pub(crate) fn self_type() -> Type {
    let port = object("Port", [("name", bounded_string()), ("port", Type::Int)]);
    let by_name = ListKind::Map(["name".to_owned()].into());

    object(
        "Spec",
        [
            ("name", bounded_string()),
            ("absent", bounded_string()),
            ("count", Type::Int),
            ("ratio", Type::Double),
            ("either", Type::Dyn.bounded(3_145_726)),
            ("data", Type::Bytes.bounded(10)),
            ("timeout", Type::Duration.bounded(32)),
            ("since", Type::Timestamp.bounded(32)),
            ("max__dash__age", Type::Int),
            ("__namespace__", bounded_string()),
            ("labels", Type::map(Type::String, bounded_string()).bounded(5)),
            (
                "tags",
                Type::list_of_kind(bounded_string(), ListKind::Set).bounded(5),
            ),
            ("ports", Type::list_of_kind(port, by_name).bounded(5)),
        ],
    )
}

pub(crate) fn compile(source: &str) -> Result<Program, String> {
    let env = Env::kubernetes().variable("self", self_type());
    env.compile(source).map_err(|error| error.to_string())
}

pub(crate) struct Evaluation {
    /// The value or the error, as text.
    pub(crate) result: Result<String, String>,
    pub(crate) cost: u64,
}

pub(crate) fn run(program: &Program) -> Evaluation {
    let object = json!({
        "name": "web", "count": 3, "ratio": 2, "either": "5%", "data": "aGk=", "timeout": "2d",
        "since": "2020-02-03T04:05:06Z", "max-age": 1, "namespace": "n", "labels": {"a": "b"}, "tags": ["a", "b"],
        "ports": [{"name": "http", "port": 80}, {"name": "https", "port": 443}],
    });
    let declared = self_type();
    let variables = [("self", Value::typed(&object, &declared).unwrap())];

    let mut budget = Budget::new(Budget::PER_REQUEST);
    let result = program.eval(&variables, &mut budget);
    let text = result
        .map(|value| format!("{value:?}"))
        .map_err(|error| error.to_string());

    Evaluation {
        result: text,
        cost: Budget::PER_REQUEST - budget.remaining(),
    }
}

pub(crate) fn evaluate(source: &str) -> Result<String, String> {
    run(&compile(source)?).result
}
