//! Networks, volumes, secrets and configs of a stack.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::budget::Budget;
use crate::error::{Error, Result};
use crate::fields::Fields;
use crate::load::Read;
use crate::stack::NAMESPACE_LABEL;

/// Maximum length of the name of an object in bytes. Each reference to the object repeats it.
const MAX_NAME: usize = 255;

/// A network, secret or config.
#[derive(Clone, Debug, PartialEq)]
pub struct Object {
    /// Its name in the cluster.
    pub name: String,
    /// The body of the request that creates it; `None`: it must exist already.
    pub spec: Option<Value>,
}

/// Where objects get their names and values from.
pub(crate) struct Context<'a> {
    /// The name of the stack.
    pub(crate) stack: &'a str,
    pub(crate) variables: &'a BTreeMap<String, String>,
    pub(crate) read: Read<'a>,
    pub(crate) budget: Budget,
}

impl Context<'_> {
    /// The name that an object has in the cluster, and whether it exists already.
    pub(crate) fn name(&self, key: &str, fields: &mut Fields<'_>) -> Result<(String, bool)> {
        let mut named = fields.text("name")?;
        let is_external = match fields.take("external") {
            // The legacy syntax has the name in `external.name`.
            Some(Value::Object(old)) => {
                named = old.get("name").and_then(Value::as_str).map(str::to_owned).or(named);
                true
            }
            external => external == Some(json!(true)) || external == Some(json!("true")),
        };
        let default = if is_external { key.to_owned() } else { format!("{}_{key}", self.stack) };
        let name = named.unwrap_or(default);
        if name.len() > MAX_NAME {
            return Err(fields.error("name", format!("the name is longer than {MAX_NAME} bytes")));
        }
        Ok((name, is_external))
    }

    /// The labels of an object, with the one that names the stack.
    pub(crate) fn labels(&self, fields: &mut Fields<'_>) -> Result<Value> {
        let labels = fields.pairs("labels")?.into_iter().map(|(name, value)| (name, json!(value.unwrap_or_default())));
        Ok(labels.chain([(NAMESPACE_LABEL.to_owned(), json!(self.stack))]).collect())
    }

    pub(crate) fn network(&self, key: &str, mut fields: Fields<'_>) -> Result<Object> {
        let (name, is_external) = self.name(key, &mut fields)?;
        if is_external {
            return Ok(Object { name, spec: None });
        }
        let mut ipam = fields.fields("ipam")?;
        let mut subnets = Vec::new();
        for mut subnet in ipam.items("config")? {
            let mut entry = json!({});
            for (key, member) in [("subnet", "Subnet"), ("gateway", "Gateway"), ("ip_range", "IPRange")] {
                if let Some(value) = subnet.text(key)? {
                    entry[member] = json!(value);
                }
            }
            let reserved = subnet.pairs("aux_addresses")?;
            if !reserved.is_empty() {
                entry["AuxiliaryAddresses"] = json!(reserved);
            }
            subnet.finish();
            subnets.push(entry);
        }
        let driver = ipam.text("driver")?.unwrap_or_else(|| "default".to_owned());
        ipam.finish();
        let mut spec = json!({
            "Name": name, "Driver": fields.text("driver")?.unwrap_or_else(|| "overlay".to_owned()),
            "Options": fields.pairs("driver_opts")?, "Labels": self.labels(&mut fields)?,
            "Internal": fields.flag("internal")?.unwrap_or_default(),
            "Attachable": fields.flag("attachable")?.unwrap_or_default(),
            "EnableIPv6": fields.flag("enable_ipv6")?.unwrap_or_default(),
        });
        if !subnets.is_empty() || driver != "default" {
            spec["IPAM"] = json!({ "Driver": driver, "Config": subnets });
        }
        fields.finish();
        Ok(Object { name, spec: Some(spec) })
    }

    /// A secret or config: its data is in a file, in the document, or in a variable.
    pub(crate) fn data(&self, kind: &str, key: &str, mut fields: Fields<'_>) -> Result<Object> {
        let (name, is_external) = self.name(key, &mut fields)?;
        if is_external {
            return Ok(Object { name, spec: None });
        }
        let place = format!("{kind}.{key}");
        let data = match (fields.text("file")?, fields.text("content")?, fields.text("environment")?) {
            (Some(file), ..) => (self.read)(file.as_ref())
                .map_err(|error| Error::new(&place, format!("{file} can't be read: {error}")))?,
            (_, Some(content), _) => content.into_bytes(),
            (.., Some(variable)) => self
                .variables
                .get(&variable)
                .map(|value| value.clone().into_bytes())
                .ok_or_else(|| Error::new(&place, format!("the variable {variable} has no value")))?,
            _ => return Err(Error::new(&place, "it needs one of: file, content, environment, external")),
        };
        self.budget.spend_file(&place, &data)?;
        let mut spec = json!({ "Name": name, "Labels": self.labels(&mut fields)?, "Data": STANDARD.encode(data) });
        if let Some(driver) = fields.text("template_driver")? {
            spec["Templating"] = json!({ "Name": driver });
        }
        fields.finish();
        Ok(Object { name, spec: Some(spec) })
    }
}
