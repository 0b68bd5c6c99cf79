// Package kubeadm pins the add-ons and the etcd of the clusters that `make test-full PART=migration` installs.
package kubeadm
