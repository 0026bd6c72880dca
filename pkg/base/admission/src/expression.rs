//! Compiles the CEL expressions of admission (k8s.io/apiserver, pkg/admission/plugin/cel).

use std::fmt;

use serde_json::Value;
use svcnet_api::Fields as _;
use svcnet_cel::{CompileError, Env, Program, Type};

/// The use of an expression, which determines its result type.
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
    pub(crate) program: Result<Program, ExpressionError>,
}

/// An entry of a policy's `spec.variables`.
#[derive(Debug)]
pub(crate) struct Variable {
    pub(crate) name: String,
    pub(crate) expression: Expression,
}

#[derive(Debug)]
pub(crate) enum ExpressionError {
    Compile(CompileError),
    ResultType { expected: &'static str, found: Type },
}

impl fmt::Display for ExpressionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Compile(error) => write!(f, "compilation failed: {error}"),
            Self::ResultType {
                expected,
                found: Type::Null,
            } => write!(f, "must evaluate to {expected} but got null_type"),
            Self::ResultType { expected, found } => write!(f, "must evaluate to {expected} but got {found}"),
        }
    }
}

/// The declarations that expressions may use.
#[derive(Debug, Clone)]
pub(crate) struct Compiler {
    env: Env,
}

/// Maximum variables of a policy. Each is compiled against the types of all earlier ones, in quadratic time.
pub(crate) const VARIABLES_MAX: usize = 1024;

impl Compiler {
    /// `params` is the type of the variable `params`, or `None` to leave it undeclared.
    pub(crate) fn new(object: &Type, params: Option<&Type>) -> Self {
        let mut env = Env::kubernetes()
            .time_zones(svcnet_api::types::time_zone)
            .variable("object", object.clone())
            .variable("oldObject", object.clone())
            .variable("request", request_type())
            .variable("namespaceObject", namespace_type());
        if let Some(params) = params {
            env = env.variable("params", params.clone());
        }

        Self { env }
    }

    /// For a webhook, or for the `spec` of a policy. Objects have no declared type.
    pub(crate) fn untyped(spec: &Value) -> Self {
        let params = if spec.has("paramKind") {
            Some(&Type::Dyn)
        } else {
            None
        };
        Self::new(&Type::Dyn, params)
    }

    /// Compiles and declares the variables of a policy's `spec`. Each may use the earlier ones.
    pub(crate) fn declare(&mut self, spec: &Value) -> Vec<Variable> {
        let mut compiled = Vec::new();
        let mut fields: Vec<(String, Type)> = Vec::new();
        let env = self.env.clone();

        for variable in spec.list("variables").iter().take(VARIABLES_MAX) {
            self.env = with_variables(&env, &fields);
            let expression = self.compile(variable.text("expression"), Purpose::Variable);
            let declared = match &expression.program {
                Ok(program) => widen(program.result_type(), 0),
                Err(_) => Type::Dyn,
            };

            let name = variable.text("name");
            fields.retain(|(existing, _)| existing != name);
            fields.push((name.to_string(), declared));
            compiled.push(Variable {
                name: name.to_string(),
                expression,
            });
            self.env = with_variables(&env, &fields);
        }

        compiled
    }

    pub(crate) fn compile(&self, source: &str, purpose: Purpose) -> Expression {
        Expression {
            source: source.to_string(),
            program: self.program(source, purpose),
        }
    }

    fn program(&self, source: &str, purpose: Purpose) -> Result<Program, ExpressionError> {
        let checked = match purpose {
            Purpose::ApplyConfiguration | Purpose::JsonPatch => {
                let env = self.env.clone().patch_types();
                Self { env }.check(source)
            }
            // A `messageExpression` has no access to the authorizer.
            Purpose::Message => self.env.compile(source),
            _ => self.check(source),
        };
        let program = checked.map_err(ExpressionError::Compile)?;

        let found = program.result_type();
        let expected = match purpose {
            Purpose::Condition if !matches!(found, Type::Bool) => "bool",
            Purpose::Message if !matches!(found, Type::String) => "string",
            Purpose::Annotation if !matches!(found, Type::String | Type::Null) => "one of [string null_type]",
            Purpose::ApplyConfiguration if *found != Type::apply_configuration() => "Object",
            Purpose::JsonPatch if *found != Type::list(Type::json_patch()) => "list(JSONPatch)",
            _ => return Ok(program),
        };

        Err(ExpressionError::ResultType {
            expected,
            found: found.clone(),
        })
    }

    /// Compiles the `matchConditions` of a webhook, or of a policy's `spec`.
    pub(crate) fn conditions(&self, source: &Value) -> Vec<Expression> {
        source
            .list("matchConditions")
            .iter()
            .map(|condition| self.compile(condition.text("expression"), Purpose::Condition))
            .collect()
    }

    /// Compiles an expression of any result type, with access to the authorizer.
    pub(crate) fn check(&self, source: &str) -> Result<Program, CompileError> {
        self.env
            .clone()
            .variable("authorizer", Type::AUTHORIZER)
            .variable("authorizer.requestResource", Type::RESOURCE_CHECK)
            .compile(source)
    }
}

fn with_variables(env: &Env, fields: &[(String, Type)]) -> Env {
    let variables = Type::object("kubernetes.variables", fields.iter().cloned());
    env.clone().variable("variables", variables)
}

/// The declared type of a variable with this result type. As in Kubernetes, everything but scalars, lists and
/// maps becomes `dyn`. The depth is limited because each variable can nest the type of the previous one.
fn widen(result: &Type, depth: usize) -> Type {
    match result.unbounded() {
        _ if depth > 4 => Type::Dyn,
        Type::List(items, _) => Type::list(widen(items, depth + 1)),
        Type::Map(keys, values) => Type::map(widen(keys, depth + 1), widen(values, depth + 1)),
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

/// An object type with the string fields `strings` and the typed fields `others`.
fn object(name: &str, strings: &[&str], others: &[(&str, Type)]) -> Type {
    let fields: Vec<_> = strings
        .iter()
        .map(|&field| (field, Type::String))
        .chain(others.iter().cloned())
        .map(|(field, declared)| (field.to_string(), declared))
        .collect();
    Type::object(format!("kubernetes.{name}"), fields)
}

fn request_type() -> Type {
    let kind = object("GroupVersionKind", &["group", "version", "kind"], &[]);
    let resource = object("GroupVersionResource", &["group", "version", "resource"], &[]);

    let strings = Type::list(Type::String);
    let extra = Type::map(Type::String, strings.clone());
    let user = object(
        "UserInfo",
        &["username", "uid"],
        &[("groups", strings), ("extra", extra)],
    );

    object(
        "AdmissionRequest",
        &[
            "subResource",
            "requestSubResource",
            "name",
            "namespace",
            "operation",
        ],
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
        &["name", "generateName", "namespace", "UID", "resourceVersion"],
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
    let condition = object(
        "NamespaceCondition",
        &["status", "type", "message", "reason"],
        &time,
    );
    let status = object(
        "NamespaceStatus",
        &["phase"],
        &[("conditions", Type::list(condition))],
    );
    let spec = object("NamespaceSpec", &[], &[finalizers]);

    object(
        "Namespace",
        &[],
        &[("metadata", metadata), ("spec", spec), ("status", status)],
    )
}
