//! Requests for GPUs, which `docker run --gpus` and Compose files make, as names of the Container Device Interface.

use crate::docker::DeviceRequest;

/// The count that asks for all GPUs.
pub const ALL: i64 = -1;
/// The largest count. Each GPU gets a name.
const MAX_COUNT: i64 = 64;

/// Why a request names no devices.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeviceRequestError {
    /// It is for another kind of device.
    #[error("unsupported device request: add the capability `gpu`, or name a device, such as vendor.com/class=name")]
    NotGpu,
    /// The count is out of range.
    #[error("invalid number of GPUs {0}: give at most {MAX_COUNT}, or all")]
    Count(i64),
    /// It has a count and ids.
    #[error("give either a number of GPUs or their ids")]
    CountAndIds,
}

/// The CDI names of the requested devices. Without a driver, a name has no vendor and matches that of the node.
///
/// ```
/// use skep_model::{devices::cdi_names, docker::DeviceRequest};
///
/// let request = DeviceRequest { driver: Some("nvidia".into()), count: Some(2), ..Default::default() };
/// assert_eq!(cdi_names(request).unwrap(), ["nvidia.com/gpu=0", "nvidia.com/gpu=1"]);
/// ```
pub fn cdi_names(request: DeviceRequest) -> Result<Vec<String>, DeviceRequestError> {
    let ids = request.device_ids.unwrap_or_default();
    let has_gpu = request.capabilities.iter().flatten().flatten().any(|capability| capability == "gpu");
    let kind = match request.driver.as_deref().unwrap_or_default() {
        "cdi" => return Ok(ids),
        // Its other capabilities, such as `video`, select libraries. A CDI file has all of them.
        "nvidia" => "nvidia.com/gpu".to_owned(),
        _ if !has_gpu => return Err(DeviceRequestError::NotGpu),
        "" => "gpu".to_owned(),
        vendor => format!("{vendor}.com/gpu"),
    };
    match request.count.unwrap_or(0) {
        0 => Ok(ids.iter().map(|id| format!("{kind}={id}")).collect()),
        _ if !ids.is_empty() => Err(DeviceRequestError::CountAndIds),
        ALL => Ok(vec![format!("{kind}=all")]),
        count @ 1..=MAX_COUNT => Ok((0..count).map(|number| format!("{kind}={number}")).collect()),
        count => Err(DeviceRequestError::Count(count)),
    }
}
