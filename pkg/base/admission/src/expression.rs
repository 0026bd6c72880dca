//! Compiles the CEL expressions of admission (k8s.io/apiserver, pkg/admission/plugin/cel).

use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_cel::{Env, Program, Type};

/// What an expression is for, which determines its result type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Condition,
    Message,
    Annotation,
    Variable,
    ApplyConfiguration,
    JsonPatch,
}

#[derive(Debug)]
pub(crate) struct Expression {
    pub(crate) source: String,
    /// Or why it does not compile.
    pub(crate) program: Result<Program, String>,
}

/// The declarations that expressions may use.
#[derive(Debug, Clone)]
pub(crate) struct Compiler {
    env: Env,
}

/// Maximum variables of a policy. Each is compiled against the types of all earlier ones, in quadratic time.
pub(crate) const VARIABLES_MAX: usize = 1024;

impl Compiler {
    /// `params` is the type of that variable, if it is declared.
    pub(crate) fn new(object: &Type, params: Option<&Type>) -> Self {
        let env = Env::kubernetes()
            .time_zones(svcnet_api::types::time_zone)
            .variable("object", object.clone())
            .variable("oldObject", object.clone())
            .variable("request", request_type())
            .variable("namespaceObject", namespace_type());
        Self {
            env: match params {
                Some(params) => env.variable("params", params.clone()),
                None => env,
            },
        }
    }

    /// For a webhook, or for the `spec` of a policy. Objects have no declared type.
    pub(crate) fn untyped(spec: &Value) -> Self {
        Self::new(&Type::Dyn, spec.has("paramKind").then_some(&Type::Dyn))
    }

    /// Compiles and declares the variables of a policy's `spec`. Each may use the earlier ones.
    pub(crate) fn declare(&mut self, spec: &Value) -> Vec<(String, Expression)> {
        let mut compiled = Vec::new();
        let mut fields: Vec<(String, Type)> = Vec::new();
        let env = self.env.clone();
        let declared = |fields: &[(String, Type)]| {
            let variables = Type::object("kubernetes.variables", fields.iter().cloned());
            env.clone().variable("variables", variables)
        };

        for variable in spec.list("variables").iter().take(VARIABLES_MAX) {
            self.env = declared(&fields);
            let expression = self.compile(variable.text("expression"), Purpose::Variable);
            let result = expression.program.as_ref().map(Program::result_type);

            let name = variable.text("name");
            fields.retain(|(known, _)| known != name);
            fields.push((
                name.to_string(),
                result.map_or(Type::Dyn, |result| widened(result, 0)),
            ));
            compiled.push((name.to_string(), expression));
            self.env = declared(&fields);
        }
        compiled
    }

    pub(crate) fn compile(&self, source: &str, purpose: Purpose) -> Expression {
        let program = match purpose {
            Purpose::ApplyConfiguration | Purpose::JsonPatch => {
                let env = self.env.clone().patch_types();
                Self { env }.check(source, true)
            }
            _ => self.check(source, purpose != Purpose::Message),
        };
        let program = program.map_err(|issues| format!("compilation failed: {issues}"));
        let program = program.and_then(|program| {
            let expected = match (purpose, program.result_type()) {
                (Purpose::Variable, _)
                | (Purpose::Condition, Type::Bool)
                | (Purpose::Message, Type::String)
                | (Purpose::Annotation, Type::String | Type::Null) => return Ok(program),
                (Purpose::ApplyConfiguration, result) if *result == Type::apply_configuration() => {
                    return Ok(program);
                }
                (Purpose::JsonPatch, result) if *result == Type::list(Type::json_patch()) => {
                    return Ok(program);
                }
                (Purpose::ApplyConfiguration, _) => "Object",
                (Purpose::JsonPatch, _) => "list(JSONPatch)",
                (Purpose::Condition, _) => "bool",
                (Purpose::Message, _) => "string",
                (Purpose::Annotation, _) => "one of [string null_type]",
            };
            Err(match program.result_type() {
                Type::Null => format!("must evaluate to {expected} but got null_type"),
                other => format!("must evaluate to {expected} but got {other}"),
            })
        });
        Expression {
            source: source.to_string(),
            program,
        }
    }

    /// Compiles the `matchConditions` of a webhook, or of a policy's `spec`.
    pub(crate) fn conditions(&self, source: &Value) -> Vec<Expression> {
        let conditions = source.list("matchConditions").iter();
        conditions
            .map(|condition| self.compile(condition.text("expression"), Purpose::Condition))
            .collect()
    }

    /// Compiles an expression of any result type.
    pub(crate) fn check(&self, source: &str, has_authorizer: bool) -> Result<Program, String> {
        let mut env = self.env.clone();
        if has_authorizer {
            env = env
                .variable("authorizer", Type::AUTHORIZER)
                .variable("authorizer.requestResource", Type::RESOURCE_CHECK);
        }
        env.compile(source).map_err(|error| error.to_string())
    }
}

/// The type of a variable with this result. As in Kubernetes, only scalars, lists and maps keep theirs. The
/// depth is limited because each variable can nest the type of the previous one.
fn widened(result: &Type, depth: usize) -> Type {
    match result.unbounded() {
        _ if depth > 4 => Type::Dyn,
        Type::List(items, _) => Type::list(widened(items, depth + 1)),
        Type::Map(keys, values) => Type::map(widened(keys, depth + 1), widened(values, depth + 1)),
        scalar @ (Type::Null
        | Type::Bool
        | Type::Int
        | Type::Uint
        | Type::Double
        | Type::String
        | Type::Bytes
        | Type::Duration
        | Type::Timestamp) => scalar.clone(),
        _ => Type::Dyn,
    }
}

/// An object type with the string fields `strings`, separated by spaces, and `others`.
fn object(name: &str, strings: &str, others: &[(&str, Type)]) -> Type {
    let strings = strings.split_whitespace().map(|field| (field, Type::String));
    let fields = strings.chain(others.iter().cloned());
    let fields: Vec<_> = fields
        .map(|(field, declared)| (field.to_string(), declared))
        .collect();
    Type::object(format!("kubernetes.{name}"), fields)
}

fn request_type() -> Type {
    let kind = object("GroupVersionKind", "group version kind", &[]);
    let resource = object("GroupVersionResource", "group version resource", &[]);
    let strings = Type::list(Type::String);
    let extra = Type::map(Type::String, strings.clone());
    let user = object(
        "UserInfo",
        "username uid",
        &[("groups", strings), ("extra", extra)],
    );
    object(
        "AdmissionRequest",
        "subResource requestSubResource name namespace operation",
        &[
            ("kind", kind.clone()),
            ("resource", resource.clone()),
            ("requestKind", kind),
            ("requestResource", resource),
            ("userInfo", user),
            ("dryRun", Type::Bool),
            ("options", Type::Dyn),
        ],
    )
}

fn namespace_type() -> Type {
    let finalizers = ("finalizers", Type::list(Type::String));
    let labels = Type::map(Type::String, Type::String);
    let metadata = object(
        "NamespaceMetadata",
        "name generateName namespace UID resourceVersion",
        &[
            ("labels", labels.clone()),
            ("annotations", labels),
            ("creationTimestamp", Type::Timestamp),
            ("deletionGracePeriodSeconds", Type::Int),
            ("deletionTimestamp", Type::Timestamp),
            ("generation", Type::Int),
            finalizers.clone(),
        ],
    );
    let time = [("lastTransitionTime", Type::Timestamp)];
    let conditions = Type::list(object("NamespaceCondition", "status type message reason", &time));
    object(
        "Namespace",
        "",
        &[
            ("metadata", metadata),
            ("spec", object("NamespaceSpec", "", &[finalizers])),
            (
                "status",
                object("NamespaceStatus", "phase", &[("conditions", conditions)]),
            ),
        ],
    )
}
