//! Statuses and their conditions.

use serde_json::Value;

use crate::fields::Fields as _;

/// The `status` of any kind of the Gateway API. Lists that a kind lacks are empty.
#[derive(Debug, Clone, Copy)]
pub struct Status<'a>(&'a Value);

#[derive(Debug, Clone, Copy)]
pub struct ListenerStatus<'a>(&'a Value);

/// An entry of a route's `parents`, or of a policy's `ancestors`.
#[derive(Debug, Clone, Copy)]
pub struct ParentStatus<'a> {
    json: &'a Value,
    reference_field: &'static str,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct Conditions<'a>(&'a [Value]);

#[derive(Debug, Clone, Copy)]
pub struct Condition<'a>(&'a Value);

impl<'a> Status<'a> {
    pub fn new(status: &'a Value) -> Self {
        Self(status)
    }

    /// Takes a whole object, with or without its metadata.
    pub fn of(object: &'a Value) -> Self {
        Self(&object["status"])
    }

    /// The status as written, for a controller that must preserve it.
    pub fn json(self) -> &'a Value {
        self.0
    }

    /// The names in `supportedFeatures` of a GatewayClass.
    pub fn supported_features(self) -> impl Iterator<Item = &'a str> {
        let features = self.0.list("supportedFeatures");
        features.iter().map(|feature| feature.text("name"))
    }

    pub fn conditions(self) -> Conditions<'a> {
        Conditions(self.0.list("conditions"))
    }

    pub fn addresses(self) -> impl Iterator<Item = &'a str> {
        let addresses = self.0.list("addresses");
        addresses.iter().map(|address| address.text("value"))
    }

    pub fn listeners(self) -> impl Iterator<Item = ListenerStatus<'a>> {
        self.0.list("listeners").iter().map(ListenerStatus)
    }

    pub fn has_attached_listener_sets(self) -> bool {
        self.0.has("attachedListenerSets")
    }

    pub fn parents(self) -> impl Iterator<Item = ParentStatus<'a>> {
        self.0.list("parents").iter().map(|json| ParentStatus {
            json,
            reference_field: "parentRef",
        })
    }

    pub fn ancestors(self) -> impl Iterator<Item = ParentStatus<'a>> {
        self.0.list("ancestors").iter().map(|json| ParentStatus {
            json,
            reference_field: "ancestorRef",
        })
    }
}

impl<'a> ListenerStatus<'a> {
    pub fn name(self) -> &'a str {
        self.0.text("name")
    }

    pub fn conditions(self) -> Conditions<'a> {
        Conditions(self.0.list("conditions"))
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
        Conditions(self.json.list("conditions"))
    }

    /// The entry as written, for a controller that must preserve it.
    pub fn json(self) -> &'a Value {
        self.json
    }
}

impl<'a> Conditions<'a> {
    pub fn iter(self) -> impl Iterator<Item = Condition<'a>> {
        self.0.iter().map(Condition)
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
        self.0.text("type")
    }

    /// `None` for `Unknown`.
    pub fn status(self) -> Option<bool> {
        match self.0.text("status") {
            "True" => Some(true),
            "False" => Some(false),
            _ => None,
        }
    }

    pub fn reason(self) -> &'a str {
        self.0.text("reason")
    }

    pub fn message(self) -> &'a str {
        self.0.text("message")
    }

    pub fn last_transition_time(self) -> &'a str {
        self.0.text("lastTransitionTime")
    }

    /// The condition as written, for a controller that must preserve it.
    pub fn json(self) -> &'a Value {
        self.0
    }
}
