//! Checks `Object{...}` and `JSONPatch{...}`, the only messages that Kubernetes declares (k8s.io/apiserver,
//! pkg/cel/mutation).

use super::Checker;
use crate::syntax::{Expr, Initializer, Kind};
use crate::types::{JSON_PATCH, OBJECT, ObjectType, Type};

impl Checker<'_> {
    pub(super) fn check_message(&mut self, expr: &mut Expr) -> Type {
        let Kind::Message(message) = &expr.kind else {
            return Type::Error;
        };
        let Some(Type::Object(declared)) = self.message_type(&message.type_name) else {
            return self.report_undeclared(expr.offset, &message.type_name);
        };

        for (field, value) in message.fields.iter().zip(&mut expr.operands) {
            self.check(value);
            self.check_initializer(&declared, field, value);
        }
        Type::Object(declared)
    }

    fn message_type(&self, name: &str) -> Option<Type> {
        if !self.has_patch_types {
            return None;
        }

        if name == JSON_PATCH {
            Some(Type::json_patch())
        } else if name.split('.').next() == Some(OBJECT) {
            Some(Type::open_object(name))
        } else {
            None
        }
    }

    fn check_initializer(&mut self, declared: &ObjectType, field: &Initializer, value: &Expr) {
        let mut provided = self.types.resolve(&value.ty);
        if field.is_optional {
            match &provided {
                Type::Optional(inner) => provided = Type::clone(inner),
                Type::Dyn | Type::Error => {}
                other => self.report_mismatch(value, &Type::optional(other.clone())),
            }
        }

        let name = &field.name;
        let problem = match declared.field(name) {
            Some(expected) if self.types.assign(expected, &provided) => return,
            Some(expected) => {
                format!("expected type of field '{name}' is '{expected}' but provided type is '{provided}'")
            }
            None => format!("undefined field '{name}'"),
        };

        self.report(field.offset, problem);
    }
}
