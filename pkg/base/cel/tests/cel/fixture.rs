//! The variable `self` of the tests.

use std::fmt;
use std::sync::LazyLock;

use serde_json::json;
use svcnet_cel::{Budget, CompileError, Env, EvalError, ListKind, Program, Type, Value};

static SELF_TYPE: LazyLock<Type> = LazyLock::new(self_type);
static SELF_OBJECT: LazyLock<serde_json::Value> = LazyLock::new(self_object);

/// Why an expression has no value.
#[derive(Debug, PartialEq)]
pub(crate) enum Failure {
    Compile(CompileError),
    Eval(EvalError),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Compile(error) => write!(f, "{error}"),
            Self::Eval(error) => write!(f, "{error}"),
        }
    }
}

pub(crate) struct Evaluation {
    pub(crate) result: Result<Value<'static>, EvalError>,
    pub(crate) cost: u64,
}

fn object<const N: usize>(name: &str, fields: [(&str, Type); N]) -> Type {
    Type::object(name, fields.map(|(name, field)| (name.to_owned(), field)))
}

fn bounded_string() -> Type {
    Type::String.bounded(40)
}

/// With the bounds that Kubernetes derives from `maxLength: 10` (four bytes each) and `maxItems: 5`.
fn self_type() -> Type {
    let port = object("Port", [("name", bounded_string()), ("port", Type::Int)]);
    let by_name = ListKind::Map(["name".to_owned()].into());

    object(
        "Spec",
        [
            ("name", bounded_string()),
            ("absent", bounded_string()),
            ("count", Type::Int),
            ("ratio", Type::Double),
            ("either", Type::IntOrString(3_145_726)),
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

fn self_object() -> serde_json::Value {
    json!({
        "name": "web",
        "count": 3,
        "ratio": 2,
        "either": "5%",
        "data": "aGk=",
        "timeout": "2d",
        "since": "2020-02-03T04:05:06Z",
        "max-age": 1,
        "namespace": "n",
        "labels": {"a": "b"},
        "tags": ["a", "b"],
        "ports": [{"name": "http", "port": 80}, {"name": "https", "port": 443}],
    })
}

pub(crate) fn compile(source: &str) -> Result<Program, CompileError> {
    Env::kubernetes().variable("self", self_type()).compile(source)
}

pub(crate) fn run(program: &Program) -> Evaluation {
    let variables = [("self", Value::typed(&SELF_OBJECT, &SELF_TYPE).unwrap())];
    let mut budget = Budget::new(Budget::PER_REQUEST);

    let result = program.eval(&variables, &mut budget);

    Evaluation {
        result,
        cost: Budget::PER_REQUEST - budget.remaining(),
    }
}

pub(crate) fn evaluate(source: &str) -> Result<Value<'static>, Failure> {
    let program = compile(source).map_err(Failure::Compile)?;
    run(&program).result.map_err(Failure::Eval)
}
