//! Many operators may write CustomResourceDefinitions or APIServices. With a default, a conversion webhook or another
//! server for `keelson.dev`, they could change what its controllers read, and so become root on every node. That takes
//! the permission to write the objects.

use api::Error;
use async_trait::async_trait;
use registry::admission::AdmissionRequest;
use serde_json::Value;
use types::access::{Authorizer, RequestAttributes};

use super::{AdmissionPlugin, PluginContext, forbidden, is_resource};

pub(super) struct OwnDefinitions;

fn own_resource<'a>(request: &AdmissionRequest<'a>) -> Option<&'a str> {
    let (resource, group) = request.attributes.name.split_once('.')?;
    // An APIService serves all kinds of a version.
    let resource = if request.resource.resource == "apiservices" {
        "*"
    } else {
        resource
    };
    (group == keelson_api::GROUP).then_some(resource)
}

#[async_trait]
impl AdmissionPlugin for OwnDefinitions {
    fn applies(&self, request: &AdmissionRequest<'_>) -> bool {
        is_resource(request, "apiextensions.k8s.io", "customresourcedefinitions")
            || is_resource(request, "apiregistration.k8s.io", "apiservices")
    }

    async fn validate(&self, cx: &PluginContext, request: &AdmissionRequest<'_>, _: &Value) -> Result<(), Error> {
        let Some(resource) = own_resource(request) else {
            return Ok(());
        };
        let wanted = RequestAttributes::for_resource("update", (keelson_api::GROUP, keelson_api::VERSION, resource));
        if cx.authorizers.authorize(request.user, &wanted).await.is_allowed() {
            return Ok(());
        }
        Err(forbidden(
            request,
            format!("this requires the permission to update {resource} in keelson.dev"),
        ))
    }
}
