//! A fencer's view of the model: the API and the BMCs. Every call takes time, so that others can act in between.

use std::cell::RefCell;
use std::rc::Rc;
use std::task::Poll;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use api::Object;
use api::core::v1::Node;
use keelson_host::config::fencing::{FencedNodeSettings, FencingSettings};
use keelson_host::system::fence_agent::{self, FenceDevice, Power};
use rand::Rng as _;
use serde_json::{Value, json};

use super::world::{BmcBehavior, HOSTS, SECOND, World};
use crate::fencing::fencer::{Fencer, FencingHost, pause_after};
use crate::fencing::state::{FencingApi, LOST, NODES, OUT_OF_SERVICE, SHUTDOWN_ANNOTATION};

/// A fencer cannot know what has happened since its last few calls.
const BLIND_TIME: u64 = 2 * SECOND;

pub(crate) struct SimulatedHost {
    pub world: Rc<RefCell<World>>,
    pub index: usize,
    pub epoch: Instant,
}

impl SimulatedHost {
    pub async fn run_fencer(self) {
        let mut fencer = Fencer::new(self.index.to_string());
        loop {
            let events = self.world.borrow().watch_events;
            let pause = pause_after(&fencer.pass(&self).await);
            let end = self.world.borrow().now + pause.as_secs() * SECOND;
            self.wait_until(|world| world.now >= end || world.watch_events != events)
                .await;
        }
    }

    /// Needs no waker, because the simulation polls on every tick.
    async fn wait_until(&self, condition: impl Fn(&World) -> bool) {
        let poll = || {
            if condition(&self.world.borrow()) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        };
        std::future::poll_fn(|_| poll()).await;
    }

    async fn sleep_up_to(&self, ticks: u64) {
        let ticks = self.world.borrow_mut().random.random_range(0..=ticks);
        let end = self.world.borrow().now + ticks;
        self.wait_until(|world| world.now >= end).await;
    }

    fn is_unlucky(&self, probability: f64) -> bool {
        let mut world = self.world.borrow_mut();
        world.is_unreliable && world.random.random_bool(probability)
    }

    async fn call_api<T>(&self, handler: impl FnOnce(&mut World) -> T) -> Result<T> {
        self.sleep_up_to(1).await;
        let mut world = self.world.borrow_mut();
        ensure!(world.reaches_api(self.index), "no API server with quorum");
        Ok(handler(&mut world))
    }

    /// BMCs have their own network, which partitions do not affect.
    async fn call_bmc<T>(&self, target: usize, handler: impl FnOnce(&mut World) -> T) -> Result<T> {
        let slow = fence_agent::DEFAULT_TIMEOUT.as_secs() * SECOND / 2;
        let latency = if self.is_unlucky(0.5) { slow } else { SECOND };
        self.sleep_up_to(latency).await;
        let behavior = self.world.borrow().hosts[target].bmc;
        ensure!(behavior != BmcBehavior::Unreachable, "no connection");
        let response = handler(&mut self.world.borrow_mut());
        self.sleep_up_to(latency).await;
        ensure!(behavior != BmcBehavior::LosesResponses, "no response");
        Ok(response)
    }

    fn check_power_off(&self, target: usize) {
        let world = self.world.borrow();
        let host = &world.hosts[target];
        let is_recent = |tick: u64| world.now - tick <= BLIND_TIME || world.has_paused_fencers;
        assert_ne!(target, self.index, "a node fences itself");
        assert!(is_recent(world.last_quorum), "fencing without quorum");
        assert!(is_recent(host.last_in_service), "fencing during maintenance");
        assert!(
            is_recent(host.last_disconnected[self.index]),
            "fencing a node that has returned"
        );
    }
}

impl FencingHost for SimulatedHost {
    fn api(&self) -> &impl FencingApi {
        self
    }

    fn now(&self) -> Instant {
        self.epoch + Duration::from_millis(self.world.borrow().now * 1000 / SECOND)
    }

    async fn settings(&self) -> Result<FencingSettings> {
        let node = |host: usize| FencedNodeSettings {
            options: [("plug".to_owned(), host.to_string())].into(),
            ..FencedNodeSettings::default()
        };
        Ok(FencingSettings {
            max_nodes: self.call_api(|world| world.max_nodes).await?,
            nodes: (0..HOSTS).map(|host| (host.to_string(), node(host))).collect(),
            ..FencingSettings::default()
        })
    }

    async fn reaches(&self, node: &Node) -> bool {
        let target = node.name().parse().unwrap();
        self.sleep_up_to(2 * SECOND).await;
        self.world.borrow().connects(self.index, target)
    }

    async fn switch(&self, name: &str, _: &[FenceDevice], power: Power) -> Result<()> {
        let target = name.parse()?;
        if power == Power::Off {
            self.check_power_off(target);
        }
        let switch = |world: &mut World| {
            world.log(format_args!("fencer {} switches {target} {power:?}", self.index));
            let host = &mut world.hosts[target];
            match power {
                Power::Off if host.bmc != BmcBehavior::IgnoresOff => {
                    host.is_off = true;
                    host.pods.clear();
                    world.power_offs += 1;
                }
                Power::On if host.is_off => world.boot(target),
                _ => (),
            }
        };
        self.call_bmc(target, switch).await
    }

    async fn status(&self, devices: &[FenceDevice]) -> Result<Power> {
        let target: usize = devices[0].options["plug"].parse()?;
        let is_off = self.call_bmc(target, |world| world.hosts[target].is_off).await?;
        Ok(if is_off { Power::Off } else { Power::On })
    }

    async fn report(&self, _: &str, _: &str, _: &str) {
        self.sleep_up_to(1).await;
    }

    fn count_attempt(&self, _: Power, _: bool) {}
}

impl FencingApi for SimulatedHost {
    async fn get_optional(&self, path: &str) -> Result<Value> {
        let get = |world: &mut World| match node_in(path) {
            Some(host) => render_node(world, host),
            None => world.config_map.clone(),
        };
        self.call_api(get).await
    }

    async fn list(&self, path: &str, label: &str) -> Result<Vec<Value>> {
        let list = |world: &mut World| {
            if let Some((_, name)) = path.split_once("spec.nodeName=") {
                let pods = world.bindings.iter().filter(|host| **host == name.parse().ok());
                return pods.map(|_| json!({})).collect();
            }
            let is_selected = |host: &usize| {
                let node = &world.hosts[*host].node;
                let has_label = if label == LOST {
                    node.is_lost
                } else {
                    node.out_of_service.is_some()
                };
                path == NODES && has_label
            };
            (0..HOSTS)
                .filter(is_selected)
                .map(|host| render_node(world, host))
                .collect()
        };
        self.call_api(list).await
    }

    async fn create(&self, _: &str, object: &Value) -> Result<Value> {
        let create = |world: &mut World| {
            ensure!(world.config_map.is_null(), "already exists");
            patch_config_map(world, object)
        };
        self.call_api(create).await?
    }

    async fn patch(&self, path: &str, patch: &Value) -> Result<Value> {
        let apply = |world: &mut World| match node_in(path) {
            Some(host) => patch_node(world, host, patch),
            None => patch_config_map(world, patch),
        };
        let response = self.call_api(apply).await?;
        ensure!(!self.is_unlucky(0.1), "no response");
        response
    }
}

fn node_in(path: &str) -> Option<usize> {
    path.strip_prefix(NODES)?.strip_prefix('/')?.parse().ok()
}

fn render_node(world: &World, host: usize) -> Value {
    let node = &world.hosts[host].node;
    let lost = node.is_lost.then(|| json!({"key": LOST}));
    json!({
        "metadata": {
            "name": host.to_string(),
            "resourceVersion": world.hosts[host].node_version.to_string(),
            "annotations": node.shutdown.map(|boot| json!({SHUTDOWN_ANNOTATION: boot.to_string()})),
        },
        "spec": {"unschedulable": node.is_cordoned, "taints": Vec::from_iter(lost.iter().chain(&node.out_of_service))},
        "status": {
            "nodeInfo": {"bootID": node.boot.to_string()},
            "conditions": [{"type": "Ready", "status": if node.is_ready { "True" } else { "Unknown" }}],
        },
    })
}

fn version_of(object: &Value) -> Option<u64> {
    Some(object["metadata"]["resourceVersion"].as_str()?.parse().unwrap())
}

fn check_version(patch: &Value, current: u64) -> Result<()> {
    let expected = version_of(patch);
    ensure!(expected.is_none_or(|version| version == current), "conflict");
    Ok(())
}

fn patch_node(world: &mut World, index: usize, patch: &Value) -> Result<Value> {
    let host = &world.hosts[index];
    check_version(patch, host.node_version)?;
    let taints = patch["spec"]["taints"].as_array().unwrap();
    let taint = taints.iter().find(|taint| taint["key"] == OUT_OF_SERVICE);
    if taint.is_some() {
        assert!(
            host.is_off || host.boot != host.node.boot,
            "a taint without a power-off"
        );
    } else {
        let is_clean = host.node.is_ready && !world.bindings.contains(&Some(index));
        assert!(is_clean, "a node is released before it has returned clean");
    }
    // Without the time, which is the real one.
    let taint = taint.map(|taint| json!({"key": OUT_OF_SERVICE, "value": taint["value"]}));
    world.update_node(index, |node| node.out_of_service = taint);
    Ok(render_node(world, index))
}

fn patch_config_map(world: &mut World, patch: &Value) -> Result<Value> {
    let version = version_of(&world.config_map).unwrap_or(0);
    check_version(patch, version)?;
    world.log(format_args!("records: {}", patch["data"]));
    let mut data = world.config_map["data"].as_object().cloned().unwrap_or_default();
    data.extend(patch["data"].as_object().cloned().unwrap_or_default());
    data.retain(|_, record| !record.is_null());
    world.config_map = json!({"metadata": {"resourceVersion": (version + 1).to_string()}, "data": data});
    Ok(world.config_map.clone())
}
