//! TokenReview and SelfSubjectReview.

use serde_json::{Value, json};
use types::access::UserInfo;
use types::field::{list, text};

use super::tokens::{AuthenticatedToken, TokenChain};

/// A user as `authentication.k8s.io/v1 UserInfo`.
pub fn user_value(user: &UserInfo) -> Value {
    let mut out = json!({"username": user.name, "groups": user.groups});
    if !user.uid.is_empty() {
        out["uid"] = json!(user.uid);
    }
    if !user.extra.is_empty() {
        out["extra"] = json!(user.extra);
    }
    out
}

/// Handles a SelfSubjectReview.
pub fn self_subject(user: &UserInfo, mut review: Value) -> Value {
    let now = jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    review["metadata"] = json!({"creationTimestamp": now});
    review["status"] = json!({"userInfo": user_value(user)});
    review
}

/// Parses an `authentication.k8s.io UserInfo`.
pub fn user_of(value: &Value) -> UserInfo {
    let strings =
        |list: &[Value]| -> Vec<String> { list.iter().filter_map(|v| v.as_str().map(str::to_owned)).collect() };
    let extra = value["extra"].as_object().into_iter().flatten();
    UserInfo {
        name: text(value, "/username").to_owned(),
        uid: text(value, "/uid").to_owned(),
        groups: strings(list(value, "/groups")),
        extra: extra
            .map(|(key, values)| (key.clone(), strings(values.as_array().map_or(&[], Vec::as_slice))))
            .collect(),
    }
}

/// Handles a TokenReview.
///
/// # Errors
///
/// 400 if the token is missing.
pub async fn token(tokens: &TokenChain, mut review: Value) -> Result<Value, api::Error> {
    types::meta::wipe_system_fields(&mut review);
    let token = text(&review, "/spec/token").to_owned();
    if token.is_empty() {
        return Err(api::Error::bad_request(
            "token is required for TokenReview in authentication",
        ));
    }
    let wanted: Vec<String> = list(&review, "/spec/audiences")
        .iter()
        .filter_map(|a| a.as_str().map(str::to_owned))
        .collect();
    review["status"] = match tokens.authenticate(&token, &wanted).await {
        Ok(AuthenticatedToken { user, audiences }) => {
            let mut status = json!({"authenticated": true, "user": user_value(&user)});
            if !audiences.is_empty() {
                status["audiences"] = json!(audiences);
            }
            status
        }
        Err(why) => json!({"user": {}, "error": why}),
    };
    Ok(review)
}
