//! Statuses and their conditions.

use serde_json::Value;

use crate::fields::Fields as _;

/// The `status` of any kind of the Gateway API. Lists that a kind lacks are empty.
#[derive(Debug, Clone, Copy)]
pub struct Status<'a> {
    json: &'a Value,
}

#[derive(Debug, Clone, Copy)]
pub struct ListenerStatus<'a> {
    json: &'a Value,
}

/// An entry of a route's `parents`, or of a policy's `ancestors`.
#[derive(Debug, Clone, Copy)]
pub struct ParentStatus<'a> {
    json: &'a Value,
    reference_field: &'static str,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct Conditions<'a> {
    items: &'a [Value],
}

#[derive(Debug, Clone, Copy)]
pub struct Condition<'a> {
    json: &'a Value,
}

impl<'a> Status<'a> {
    pub fn new(status: &'a Value) -> Self {
        Self { json: status }
    }

    /// Takes a whole object, with or without its metadata.
    pub fn of(object: &'a Value) -> Self {
        Self::new(&object["status"])
    }

    /// The status as written, for a controller that must preserve it.
    pub fn json(self) -> &'a Value {
        self.json
    }

    /// The names in `supportedFeatures` of a GatewayClass.
    pub fn supported_features(self) -> impl Iterator<Item = &'a str> {
        let features = self.json.list("supportedFeatures");
        features.iter().map(|feature| feature.text("name"))
    }

    pub fn conditions(self) -> Conditions<'a> {
        Conditions::of(self.json)
    }

    pub fn addresses(self) -> impl Iterator<Item = &'a str> {
        let addresses = self.json.list("addresses");
        addresses.iter().map(|address| address.text("value"))
    }

    pub fn listeners(self) -> impl Iterator<Item = ListenerStatus<'a>> {
        self.json
            .list("listeners")
            .iter()
            .map(|json| ListenerStatus { json })
    }

    pub fn has_attached_listener_sets(self) -> bool {
        self.json.has("attachedListenerSets")
    }

    pub fn parents(self) -> impl Iterator<Item = ParentStatus<'a>> {
        self.json.list("parents").iter().map(|json| ParentStatus {
            json,
            reference_field: "parentRef",
        })
    }

    pub fn ancestors(self) -> impl Iterator<Item = ParentStatus<'a>> {
        self.json.list("ancestors").iter().map(|json| ParentStatus {
            json,
            reference_field: "ancestorRef",
        })
    }
}

impl<'a> ListenerStatus<'a> {
    pub fn name(self) -> &'a str {
        self.json.text("name")
    }

    pub fn conditions(self) -> Conditions<'a> {
        Conditions::of(self.json)
    }
}

impl<'a> ParentStatus<'a> {
    pub fn controller_name(self) -> &'a str {
        self.json.text("controllerName")
    }

    /// The reference to the parent, as written.
    pub fn reference(self) -> &'a Value {
        &self.json[self.reference_field]
    }

    pub fn parent_name(self) -> &'a str {
        self.reference().text("name")
    }

    pub fn conditions(self) -> Conditions<'a> {
        Conditions::of(self.json)
    }

    /// The entry as written, for a controller that must preserve it.
    pub fn json(self) -> &'a Value {
        self.json
    }
}

impl<'a> Conditions<'a> {
    fn of(owner: &'a Value) -> Self {
        Self {
            items: owner.list("conditions"),
        }
    }

    pub fn iter(self) -> impl Iterator<Item = Condition<'a>> {
        self.items.iter().map(|json| Condition { json })
    }

    pub fn find_true(self, type_: &str) -> Option<Condition<'a>> {
        self.iter()
            .find(|condition| condition.type_() == type_ && condition.status() == Some(true))
    }

    pub fn find_false(self, type_: &str) -> Option<Condition<'a>> {
        self.iter()
            .find(|condition| condition.type_() == type_ && condition.status() == Some(false))
    }
}

impl<'a> Condition<'a> {
    pub fn type_(self) -> &'a str {
        self.json.text("type")
    }

    /// `None` for `Unknown`.
    pub fn status(self) -> Option<bool> {
        match self.json.text("status") {
            "True" => Some(true),
            "False" => Some(false),
            _ => None,
        }
    }

    pub fn reason(self) -> &'a str {
        self.json.text("reason")
    }

    pub fn message(self) -> &'a str {
        self.json.text("message")
    }

    pub fn last_transition_time(self) -> &'a str {
        self.json.text("lastTransitionTime")
    }

    /// The condition as written, for a controller that must preserve it.
    pub fn json(self) -> &'a Value {
        self.json
    }
}
