//! Decides whether a webhook or admission policy matches a request (rules, exclusions, namespace and object selectors,
//! match policy), and in which API version it sees it.

use api::Error;
use api::labels::Selector;
use registry::admission::{AdmissionOperation, AdmissionRequest};
use serde_json::Value;
use types::field::{list, text};
use types::meta;

use super::PluginContext;
use super::webhook::form::RequestForm;
use super::webhook::rules::RuleWithOperations;

/// A rule that may be restricted to named objects.
struct NamedRule {
    rule: RuleWithOperations,
    /// None: all.
    names: Vec<String>,
}

impl NamedRule {
    fn parse(rule: &Value) -> Self {
        let names = list(rule, "/resourceNames").iter().filter_map(Value::as_str);
        Self {
            rule: RuleWithOperations::from_value(rule),
            names: names.map(str::to_owned).collect(),
        }
    }
}

pub(super) struct MatchScope {
    rules: Vec<NamedRule>,
    excluded: Vec<NamedRule>,
    /// Whether an empty rule list matches every request.
    open: bool,
    /// `matchPolicy: Exact`.
    exact: bool,
    namespaces: Result<Selector, String>,
    objects: Result<Selector, String>,
}

impl MatchScope {
    pub(super) fn from_webhook(hook: &Value) -> Self {
        Self::parse(hook, "/rules", false)
    }

    /// Reads a policy's `matchConstraints`.
    pub(super) fn from_constraints(constraints: &Value) -> Self {
        Self::parse(constraints, "/resourceRules", false)
    }

    /// Reads a binding's `matchResources`, which may be missing.
    pub(super) fn from_binding(resources: &Value) -> Self {
        Self::parse(resources, "/resourceRules", true)
    }

    fn parse(value: &Value, rules: &str, open: bool) -> Self {
        let named = |pointer| list(value, pointer).iter().map(NamedRule::parse).collect();
        Self {
            rules: named(rules),
            excluded: named("/excludeResourceRules"),
            open,
            exact: text(value, "/matchPolicy") == "Exact",
            namespaces: selector(value.get("namespaceSelector")),
            objects: selector(value.get("objectSelector")),
        }
    }

    /// The form in which to present the request, or `None` if it does not match.
    ///
    /// # Errors
    ///
    /// The rules match, but a selector is invalid or the namespace cannot be read.
    pub(super) async fn matching_form(
        &self,
        cx: &PluginContext,
        request: &AdmissionRequest<'_>,
        requested: &RequestForm,
        object: &Value,
    ) -> Result<Option<RequestForm>, Error> {
        let in_namespace = self.namespace_matches(cx, request, object).await;
        if let Ok(false) = in_namespace {
            return Ok(None);
        }
        let of_object = self.object_matches(request, requested, object);
        if let Ok(false) = of_object {
            return Ok(None);
        }
        if self.match_rules(&self.excluded, request, requested).is_some() {
            return Ok(None);
        }
        let form = match self.rules.is_empty() && self.open {
            true => Some(requested.clone()),
            false => self.match_rules(&self.rules, request, requested),
        };
        if form.is_some() {
            in_namespace?;
            of_object?;
        }
        Ok(form)
    }

    /// The form that the rules match: the request's own, or an equivalent one if the match policy allows it.
    fn match_rules(
        &self,
        rules: &[NamedRule],
        request: &AdmissionRequest<'_>,
        requested: &RequestForm,
    ) -> Option<RequestForm> {
        let (operation, namespace) = (request.operation.name(), namespace(request));
        let name = &request.attributes.name;
        let matches = |named: &NamedRule, form: &RequestForm| {
            (named.names.is_empty() || named.names.contains(name))
                && named.rule.matches(&form.rule_attributes(operation, namespace))
        };
        if rules.iter().any(|rule| matches(rule, requested)) {
            return Some(requested.clone());
        }
        if self.exact {
            return None;
        }
        // The first rule that matches one of them applies.
        rules
            .iter()
            .find_map(|rule| requested.equivalents().find(|form| matches(rule, form)))
    }

    async fn namespace_matches(
        &self,
        cx: &PluginContext,
        request: &AdmissionRequest<'_>,
        object: &Value,
    ) -> Result<bool, Error> {
        let name = namespace(request);
        let a = request.attributes;
        let is_namespace = (a.group.as_str(), a.resource.as_str()) == ("", "namespaces");
        if name.is_empty() && !is_namespace {
            return Ok(true);
        }
        let selector = usable(&self.namespaces)?;
        if selector.is_empty() {
            return Ok(true);
        }
        let writes = matches!(
            request.operation,
            AdmissionOperation::Create | AdmissionOperation::Update
        );
        if is_namespace && a.subresource.is_empty() && writes {
            return Ok(selector.matches(&meta::labels(object)));
        }
        let missing = || Error::not_found(&api::GroupResource::new("", "namespaces"), name);
        let found = cx.get("", "namespaces", "", name).await?.ok_or_else(missing)?;
        Ok(selector.matches(&meta::labels(&found)))
    }

    /// Whether the new or old object matches. An object without metadata matches only an empty selector.
    fn object_matches(
        &self,
        request: &AdmissionRequest<'_>,
        requested: &RequestForm,
        object: &Value,
    ) -> Result<bool, Error> {
        let selector = usable(&self.objects)?;
        if selector.is_empty() {
            return Ok(true);
        }
        let matches = |object: &Value| requested.labels(object).is_some_and(|labels| selector.matches(&labels));
        Ok(matches(object) || request.old.is_some_and(matches))
    }
}

/// The request's namespace for admission; for a Namespace object, its own name.
pub(super) fn namespace<'a>(request: &'a AdmissionRequest<'_>) -> &'a str {
    let a = request.attributes;
    match (a.group.as_str(), a.resource.as_str()) {
        ("", "namespaces") => &a.name,
        _ => &a.namespace,
    }
}

/// Parses a label selector; a missing one selects everything.
pub(super) fn selector(value: Option<&Value>) -> Result<Selector, String> {
    let Some(value) = value.filter(|value| !value.is_null()) else {
        return Ok(Selector::everything());
    };
    let parsed: api::meta::LabelSelector = serde_json::from_value(value.clone()).map_err(|error| error.to_string())?;
    Selector::from_label_selector(&parsed).map_err(|error| error.to_string())
}

/// The selector, or its parse error.
fn usable(selector: &Result<Selector, String>) -> Result<&Selector, Error> {
    selector.as_ref().map_err(Error::internal)
}
