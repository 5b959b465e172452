apiVersion: v2
name: strongroom
description: A Strongroom cluster, which is a replicated software HSM with a PKCS#11 interface
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.27.0-0"
