# The machine shares memory and CPUs with the host, so kubelet must not manage them.
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: []
failCgroupV1: false
failSwapOn: false
localStorageCapacityIsolation: false
makeIPTablesUtilChains: false
# No registry could replace an image that kubelet has deleted.
imageGCHighThresholdPercent: 100
resolvConf: /etc/resolv-for-pods.conf
