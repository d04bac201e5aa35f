//! What sysfs says about links, software RAID, temperatures and memory errors, under the names of node-exporter. What a
//! machine lacks is left out.

use std::fs;
use std::path::{Path, PathBuf};

use super::families::Families;

pub(super) fn add(families: &mut Families, sysfs: &Path) {
    for (name, link) in entries(&sysfs.join("class/net"), "") {
        network_interface(families, &name, &link);
    }
    for (number, array) in entries(&sysfs.join("block"), "md") {
        raid(families, &format!("md{number}"), &array.join("md"));
    }
    for (number, chip) in entries(&sysfs.join("class/hwmon"), "hwmon") {
        temperatures(families, &chip_name(&chip).unwrap_or_else(|| format!("hwmon{number}")), &chip);
    }
    for (controller, directory) in entries(&sysfs.join("devices/system/edac/mc"), "mc") {
        for (name, help, file) in [
            ("node_edac_correctable_errors", "Errors of the memory that were corrected", "ce_count"),
            ("node_edac_uncorrectable_errors", "Errors of the memory that were not corrected", "ue_count"),
        ] {
            if let Some(count) = number(&directory.join(file)) {
                families.counter(name, help).add(&[("controller", &controller)], count);
            }
        }
    }
}

/// The entries of a directory whose names start with `prefix`, each with the rest of its name.
fn entries(directory: &Path, prefix: &str) -> Vec<(String, PathBuf)> {
    let named =
        |entry: fs::DirEntry| Some((entry.file_name().to_str()?.strip_prefix(prefix)?.to_owned(), entry.path()));
    fs::read_dir(directory).into_iter().flatten().flatten().filter_map(named).collect()
}

fn text(file: &Path) -> Option<String> {
    Some(fs::read_to_string(file).ok()?.trim().to_owned())
}

fn number(file: &Path) -> Option<f64> {
    text(file)?.parse().ok()
}

/// Leaves out virtual links other than bonds: their speed is a constant without a meaning.
fn network_interface(families: &mut Families, name: &str, link: &Path) {
    let members = text(&link.join("bonding/slaves"));
    if members.is_none() && !link.join("device").exists() {
        return;
    }
    let is_up = text(&link.join("operstate")).is_some_and(|state| state == "up");
    families.gauge("node_network_up", "1 if the link is up").add(&[("device", name)], is_up.into());
    // The interfaces of virtual machines report -1.
    if let Some(megabits) = number(&link.join("speed")).filter(|speed| *speed > 0.0) {
        families.gauge("node_network_speed_bytes", "Bytes a second").add(&[("device", name)], megabits * 1e6 / 8.0);
    }
    let Some(members) = members else { return };
    let status = |member| text(&link.join(format!("lower_{member}/bonding_slave/mii_status")));
    let links_up: Vec<bool> =
        members.split_whitespace().map(|member| status(member).as_deref() == Some("up")).collect();
    let active = links_up.iter().filter(|is_up| **is_up).count();
    families.gauge("node_bonding_slaves", "The links of a bond").add(&[("master", name)], links_up.len() as f64);
    families.gauge("node_bonding_active", "The links of a bond that are up").add(&[("master", name)], active as f64);
}

fn raid(families: &mut Families, device: &str, array: &Path) {
    // During a reshape, the former number follows in parentheses.
    let required = text(&array.join("raid_disks")).and_then(|text| text.split(' ').next()?.parse().ok());
    let Some(required) = required else { return };
    families.gauge("node_md_disks_required", "The disks that an array needs").add(&[("device", device)], required);
    let flags: Vec<_> = entries(array, "dev-").iter().filter_map(|(_, disk)| text(&disk.join("state"))).collect();
    for (state, flag) in [("active", "in_sync"), ("failed", "faulty"), ("spare", "spare")] {
        let count = flags.iter().filter(|flags| flags.split(',').any(|one| one == flag)).count();
        let disks = families.gauge("node_md_disks", "The disks of an array by their state");
        disks.add(&[("device", device), ("state", state)], count as f64);
    }
}

/// The last two parts of the device's path, such as `platform_coretemp_0`. The numbers of chips change with each boot.
fn chip_name(chip: &Path) -> Option<String> {
    let device = fs::canonicalize(chip.join("device")).ok()?;
    let name = format!("{}_{}", device.parent()?.file_name()?.display(), device.file_name()?.display());
    Some(name.to_lowercase().replace(|character: char| !character.is_ascii_alphanumeric() && character != ':', "_"))
}

fn temperatures(families: &mut Families, chip: &str, directory: &Path) {
    for (rest, file) in entries(directory, "temp") {
        let Some((sensor, property)) = rest.split_once('_') else { continue };
        let (name, help, divisor) = match property {
            "input" => ("node_hwmon_temp_celsius", "The temperature", 1e3),
            "max" => ("node_hwmon_temp_max_celsius", "The highest normal temperature", 1e3),
            "crit" => ("node_hwmon_temp_crit_celsius", "The critical temperature", 1e3),
            "alarm" => ("node_hwmon_temp_alarm", "1 if the temperature is out of range", 1.0),
            // Not divided, unlike in node-exporter: rules compare it with 1.
            "crit_alarm" => ("node_hwmon_temp_crit_alarm_celsius", "1 if the temperature is critical", 1.0),
            _ => continue,
        };
        if let Some(value) = number(&file) {
            families.gauge(name, help).set(&[("chip", chip), ("sensor", &format!("temp{sensor}"))], value / divisor);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_hardware_is_reported() -> anyhow::Result<()> {
        let sysfs = tempfile::tempdir()?;
        for (file, content) in [
            ("class/net/bond0/bonding/slaves", "eth0 eth1"),
            ("class/net/bond0/speed", "1000"),
            ("class/net/bond0/lower_eth0/bonding_slave/mii_status", "up"),
            ("class/net/bond0/lower_eth1/bonding_slave/mii_status", "down"),
            ("class/net/bridge/speed", "10000"),
            ("block/md0/md/raid_disks", "2"),
            ("block/md0/md/dev-sda/state", "in_sync,write_mostly"),
            ("block/md0/md/dev-sdb/state", "faulty"),
            ("class/hwmon/hwmon3/temp1_input", "95500"),
            ("class/hwmon/hwmon3/temp1_crit_alarm", "1"),
            ("devices/platform/coretemp.0/uevent", ""),
            ("devices/system/edac/mc/mc0/ue_count", "5"),
        ] {
            let file = sysfs.path().join(file);
            file.parent().map(fs::create_dir_all).transpose()?;
            fs::write(file, format!("{content}\n"))?;
        }
        let device = sysfs.path().join("class/hwmon/hwmon3/device");
        std::os::unix::fs::symlink("../../../devices/platform/coretemp.0", device)?;
        let mut families = Families::default();
        add(&mut families, sysfs.path());
        let text = families.text()?;
        let values = text.lines().filter(|line| !line.starts_with('#')).map(|line| line.trim_end_matches(".0"));
        let expected = [
            r#"node_bonding_active{master="bond0"} 1"#,
            r#"node_bonding_slaves{master="bond0"} 2"#,
            r#"node_edac_uncorrectable_errors_total{controller="0"} 5"#,
            r#"node_hwmon_temp_celsius{chip="platform_coretemp_0",sensor="temp1"} 95.5"#,
            r#"node_hwmon_temp_crit_alarm_celsius{chip="platform_coretemp_0",sensor="temp1"} 1"#,
            r#"node_md_disks{device="md0",state="active"} 1"#,
            r#"node_md_disks{device="md0",state="failed"} 1"#,
            r#"node_md_disks{device="md0",state="spare"} 0"#,
            r#"node_md_disks_required{device="md0"} 2"#,
            r#"node_network_speed_bytes{device="bond0"} 125000000"#,
            r#"node_network_up{device="bond0"} 0"#,
        ];
        assert_eq!(values.collect::<Vec<_>>(), expected);
        Ok(())
    }
}
