//! Converts the request of `docker update`. Pure.

use bollard_stubs::models;

use super::local_container::{fine_limits_in, resources_in, restart_in, unused};
use super::{Error, lossless, refusals, write};

/// Converts an update request. `before` is the container's current `HostConfig` as JSON.
pub(crate) fn update_from_model(before: &str, body: models::ContainerUpdateBody) -> Result<skep_engine::Update, Error> {
    // `ContainerUpdateBody` and `HostConfig` use the same field names.
    let mut given = write(&body);
    let mut host: models::HostConfig = serde_json::from_value(given.clone()).unwrap_or_default();
    refusals::limits(&host)?;
    let current: models::HostConfig = serde_json::from_str(before).unwrap_or_default();
    refusals::cpu_conflicts(&current, &host)?;
    keep_related_limits(&current, &mut host);
    given["MemorySwap"] = host.memory_swap.into();
    let pids_unlimited = host.pids_limit.is_some_and(|limit| limit <= 0);
    let removes_quota = current.cpu_quota > Some(0) && host.cpu_quota.is_some_and(|quota| quota < 0);
    // Clients send an empty name when the user gives no policy.
    let named =
        |policy: &models::RestartPolicy| !matches!(policy.name, None | Some(models::RestartPolicyNameEnum::EMPTY));
    let restart = host.restart_policy.take().filter(named);
    let mut update = skep_engine::Update {
        resources: resources_in(&mut host)?,
        fine_limits: fine_limits_in(&mut host)?,
        restart: restart.map(|policy| restart_in(Some(policy))).transpose()?,
        host_config: merged(before, given).to_string(),
    };
    if pids_unlimited {
        update.resources.pids_limit = -1;
    }
    if removes_quota {
        update.resources.limits.get_or_insert_default().nano_cpus = -1;
    }
    unused(&models::ContainerCreateBody::default(), host)?;
    Ok(update)
}

/// Adds the current values that a change would otherwise alter, because they depend on a changed one.
fn keep_related_limits(current: &models::HostConfig, change: &mut models::HostConfig) {
    let set = |number: Option<i64>| number.filter(|number| *number != 0);
    // By default, memory and swap together may be twice the memory limit.
    if set(change.memory).is_some() && set(current.memory_swap).is_none() {
        change.memory_swap = set(change.memory_swap).or(set(current.memory).map(|bytes| bytes.saturating_mul(2)));
    }
    if set(change.cpu_quota).or(set(change.cpu_period)).is_some() {
        change.cpu_quota = set(change.cpu_quota).or(current.cpu_quota);
        change.cpu_period = set(change.cpu_period).or(current.cpu_period);
    }
}

/// Overwrites fields of a JSON object with the non-empty fields of another one.
fn merged(before: &str, changes: serde_json::Value) -> serde_json::Value {
    let mut all: serde_json::Value = serde_json::from_str(before).unwrap_or_default();
    if let (Some(all), serde_json::Value::Object(changes)) = (all.as_object_mut(), changes) {
        all.extend(changes.into_iter().filter(|(_, value)| !lossless::is_empty_value(value)));
    }
    all
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;
    use skep_proto::v1;

    use super::*;

    /// `docker update --cpu-shares 512` sends all fields of its options.
    #[test]
    fn an_update_changes_only_what_the_user_gives() {
        let sent = json!({
            "CpuShares": 512, "Memory": 0, "NanoCpus": 0, "CgroupParent": "", "BlkioWeight": 0, "BlkioWeightDevice": null,
            "BlkioDeviceReadBps": null, "BlkioDeviceWriteBps": null, "BlkioDeviceReadIOps": null,
            "BlkioDeviceWriteIOps": null, "CpuPeriod": 0, "CpuQuota": 0, "CpuRealtimePeriod": 0, "CpuRealtimeRuntime": 0,
            "CpusetCpus": "", "CpusetMems": "", "Devices": null, "DeviceCgroupRules": null, "DeviceRequests": null,
            "MemoryReservation": 0, "MemorySwap": 0, "MemorySwappiness": null, "OomKillDisable": null, "PidsLimit": null,
            "Ulimits": null, "CpuCount": 0, "CpuPercent": 0, "IOMaximumIOps": 0, "IOMaximumBandwidth": 0,
            "RestartPolicy": { "Name": "", "MaximumRetryCount": 0 },
        });
        let before = json!({ "RestartPolicy": { "Name": "always" }, "Memory": 7 });
        let update = update_from_model(&before.to_string(), serde_json::from_value(sent).unwrap()).unwrap();
        let fine_limits = v1::FineLimits { cpu_shares: 512, ..v1::FineLimits::default() };
        let resources = v1::ResourceRequirements { limits: Some(v1::Resources::default()), ..Default::default() };
        let host_config: serde_json::Value = serde_json::from_str(&update.host_config).unwrap();
        assert_eq!((update.restart, update.fine_limits, update.resources), (None, fine_limits, resources));
        assert_eq!(host_config, json!({ "RestartPolicy": { "Name": "always" }, "Memory": 7, "CpuShares": 512 }));
        let change = |before: serde_json::Value, sent: serde_json::Value| {
            update_from_model(&before.to_string(), serde_json::from_value(sent).unwrap())
        };
        let unlimited = change(json!({ "PidsLimit": 50 }), json!({ "PidsLimit": -1 })).unwrap();
        assert_eq!(unlimited.resources.pids_limit, -1);
        let half = change(json!({ "CpuPeriod": 50_000 }), json!({ "CpuQuota": 25_000 })).unwrap();
        assert_eq!(half.resources.limits.unwrap().nano_cpus, 500_000_000);
        for (before, nano_cpus) in [(json!({ "CpuQuota": 25_000 }), -1), (json!({ "NanoCpus": 5 }), 0)] {
            let removed = change(before, json!({ "CpuQuota": -1 })).unwrap();
            assert_eq!(removed.resources.limits.unwrap().nano_cpus, nano_cpus);
        }
        for (before, sent) in [
            (json!({ "NanoCpus": 5 }), json!({ "CpuQuota": 5000 })),
            (json!({ "CpuPeriod": 5000 }), json!({ "NanoCpus": 5 })),
        ] {
            assert!(change(before.clone(), sent).unwrap_err().to_string().contains("already been set"), "{before}");
        }
    }
}
