apiVersion: v2
name: holdfast
description: A Samba cluster whose clients keep their open files when a pod dies
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.25.0-0"
