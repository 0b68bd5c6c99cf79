use super::*;

#[test]
fn raft_ids_are_assigned_and_persisted() {
    let directory = tempfile::tempdir().expect("folder");
    let mut register = NodeList::load(directory.path()).expect("empty");
    assert!(register.is_empty());
    let first = register.add("one", [10, 0, 0, 1].into(), true).expect("added");
    assert_eq!((first.machine.raft_id, first.machine.raft_join), (Some(1), None));
    register.add("two", [10, 0, 0, 2].into(), false).expect("added");

    let mut register = NodeList::load(directory.path()).expect("loaded");
    let third = register.add("three", [10, 0, 0, 3].into(), true).expect("added");
    assert_eq!(
        (third.machine.raft_id, third.machine.raft_join.as_deref()),
        (Some(2), Some("10.0.0.1:6443"))
    );
    let again = register.add("three", [10, 0, 0, 3].into(), true).expect("known");
    assert_eq!(again.machine, third.machine);
}

#[test]
fn node_address_can_change_unless_it_is_taken() {
    let directory = tempfile::tempdir().expect("folder");
    let mut register = NodeList::load(directory.path()).expect("empty");
    let mut add = |name, last, control_plane| {
        let added = register.add(name, [10, 0, 0, last].into(), control_plane);
        added
            .map(|bundle| bundle.machine.address.to_string())
            .map_err(|error| error.to_string())
    };
    add("one", 9, true).expect("added");
    assert_eq!(
        add("one", 1, true).as_deref(),
        Ok("10.0.0.1"),
        "a wrong address is taken back"
    );
    add("two", 2, false).expect("added");
    assert_eq!(add("two", 4, false).as_deref(), Ok("10.0.0.4"));
    add("three", 3, true).expect("added");
    for (name, last, control_plane, complaint) in [
        ("four", 4, false, "10.0.0.4 is already the address of node two"),
        ("two", 1, false, "10.0.0.1 is already the address of node one"),
        (
            "two",
            4,
            true,
            "two is already in the cluster without the control plane",
        ),
    ] {
        let refused = add(name, last, control_plane).expect_err(complaint);
        assert!(refused.contains(complaint), "{refused}");
    }
    assert_eq!(register.control_planes().count(), 2);
    register.add("one", [10, 0, 0, 5].into(), true).expect("moved");
    let third = register.add("three", [10, 0, 0, 3].into(), true).expect("known");
    assert_eq!(third.machine.raft_join.as_deref(), Some("10.0.0.5:6443"));
    assert_eq!(third.machine.raft_peers, ["10.0.0.5:6443"]);
    let first = register.local_node().expect("the first");
    assert_eq!(
        (first.raft_join, first.raft_peers),
        (None, vec!["10.0.0.3:6443".to_owned()])
    );
    let worker = register.add("two", [10, 0, 0, 4].into(), false).expect("known");
    assert!(worker.machine.raft_peers.is_empty());
    let directory = directory.path().join("pki");
    let names = pki::list(&directory).expect("certificates");
    assert!(
        names.iter().all(|(path, _)| !path.starts_with(directory.join("four"))),
        "nothing was issued"
    );
}

#[test]
fn existing_keys_are_reused_when_the_list_is_lost() {
    let (old, new) = (
        tempfile::tempdir().expect("folder"),
        tempfile::tempdir().expect("folder"),
    );
    let mut register = NodeList::load(old.path()).expect("empty");
    let bundle = register.add("one", [10, 0, 0, 1].into(), true).expect("added");
    let installed = old.path().join("pki/one");
    let mut register = NodeList::load(new.path()).expect("empty");
    let now = OffsetDateTime::now_utc();
    register
        .take_over(&installed, bundle.machine.clone(), now)
        .expect("taken over");
    let again = register.add("one", [10, 0, 0, 1].into(), true).expect("known");
    assert_eq!(again.machine, bundle.machine);
    for key in ["ca.key", "ca.crt", "sa.key", "sa.pub", "encryption.key"] {
        assert!(again.credentials[key] == bundle.credentials[key], "{key}");
    }
    let next = register.add("two", [10, 0, 0, 2].into(), true).expect("added");
    assert!(next.machine.raft_id > Some(1_000_000), "{:?}", next.machine);
}

fn neighbour(name: &str, last: u8, control_plane: bool) -> ClusterNode {
    ClusterNode {
        name: name.into(),
        address: [10, 0, 0, last].into(),
        control_plane,
        is_ready: true,
        is_silent: false,
    }
}

#[test]
fn cluster_view_overrides_the_local_list() {
    let directory = tempfile::tempdir().expect("folder");
    let mut register = NodeList::load(directory.path()).expect("empty");
    register.add("one", [10, 0, 0, 1].into(), true).expect("added");
    register.add("two", [10, 0, 0, 2].into(), false).expect("added");
    // The second node has moved, and two nodes joined with tokens.
    register.merge_cluster_nodes(&[
        neighbour("one", 1, true),
        neighbour("two", 7, false),
        neighbour("three", 3, true),
        neighbour("four", 4, false),
    ]);
    assert_eq!(register.count_control_planes(), 2);
    assert_eq!(register.unlisted_nodes().collect::<Vec<_>>(), ["three", "four"]);
    assert_eq!(register.servers(), ["10.0.0.1:6443", "10.0.0.3:6443"]);
    assert_eq!(register.local_node().expect("the first").raft_peers, ["10.0.0.3:6443"]);
    let refused = register.add("five", [10, 0, 0, 4].into(), false).err();
    assert!(
        refused
            .expect("taken")
            .to_string()
            .contains("is already the address of node four")
    );
    let five = register.add("five", [10, 0, 0, 2].into(), true).expect("free again");
    assert_eq!(five.machine.raft_peers, ["10.0.0.1:6443", "10.0.0.3:6443"]);
    let config = String::from_utf8_lossy(&five.credentials["kubelet.kubeconfig"]).into_owned();
    assert!(config.contains("https://10.0.0.3:6443"), "{config}");
    assert!(
        !directory.path().join("pki/three").exists(),
        "others' keys are made elsewhere"
    );

    assert!(register.remove("five").expect("removed") && !directory.path().join("pki/five").exists());
    assert!(!register.remove("four").expect("not in the list"));
    assert!(register.remove("one").is_err(), "this machine");
    register.refresh().expect("told");
    let register = NodeList::load(directory.path()).expect("loaded");
    assert_eq!(register.others().len(), 1);
    assert_eq!(
        register.servers(),
        ["10.0.0.1:6443", "10.0.0.3:6443"],
        "known while the cluster does not answer"
    );
}

#[test]
fn joined_control_plane_issues_certificates_from_the_same_ca() {
    let directories = [(); 2].map(|()| tempfile::tempdir().expect("folder"));
    let mut first = NodeList::load(directories[0].path()).expect("empty");
    first.add("one", [10, 0, 0, 1].into(), true).expect("added");
    let keys = first.shared_keys().expect("keys");
    let machine = NodeDescription {
        name: "two".into(),
        address: [10, 0, 0, 2].into(),
        raft_id: Some(1_790_000_000),
        raft_join: Some("10.0.0.1:6443".into()),
        raft_peers: Vec::new(),
    };
    let now = OffsetDateTime::now_utc();
    let mut second = NodeList::load(directories[1].path()).expect("empty");
    for _ in 0..2 {
        second
            .init_with_shared_keys(&keys, machine.clone(), now)
            .expect("begun, and once more");
    }
    second.merge_cluster_nodes(&[neighbour("one", 1, true)]);
    let own = second.add("two", [10, 0, 0, 2].into(), true).expect("its own");
    assert_eq!(own.machine.raft_join.as_deref(), Some("10.0.0.1:6443"));
    assert_eq!(second.fingerprint().expect("one"), first.fingerprint().expect("one"));
    for key in ["ca.key", "sa.key", "encryption.key"] {
        assert!(own.credentials[key] == keys[key].as_bytes(), "{key}");
    }
    let other = NodeList::load(directories[0].path())
        .expect("loaded")
        .shared_keys()
        .expect("keys");
    let strange = other
        .into_iter()
        .map(|(name, text)| (name, format!("{text}x")))
        .collect();
    let refused = second
        .init_with_shared_keys(&strange, machine, now)
        .expect_err("another cluster's");
    assert!(refused.to_string().contains("belongs to another cluster"), "{refused}");
}

#[test]
fn backup_includes_servers_that_joined_with_tokens() {
    let directory = tempfile::tempdir().expect("folder");
    let mut register = NodeList::load(directory.path()).expect("empty");
    register.add("one", [10, 0, 0, 1].into(), true).expect("added");
    register.add("two", [10, 0, 0, 2].into(), true).expect("added");
    register.merge_cluster_nodes(&[ClusterNode {
        name: "three".into(),
        address: [10, 0, 0, 3].into(),
        control_plane: true,
        is_ready: true,
        is_silent: false,
    }]);
    register.refresh().expect("issued");
    let read = |name: &str| std::fs::read_to_string(directory.path().join(name)).expect("there");
    let kubeconfig = read("pki/one/kubelet.kubeconfig");
    let kept = NodeList::from_backup(read("machines.json").as_bytes(), kubeconfig.as_bytes()).expect("read");
    let expected = [("two", "10.0.0.2:6443"), ("10.0.0.3", "10.0.0.3:6443")];
    assert_eq!(
        kept.other_servers(),
        expected.map(|(name, server)| (name.to_owned(), server.to_owned()))
    );
}
