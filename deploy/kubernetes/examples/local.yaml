# To try the chart on one machine: all pods share a local volume, the claim `data`.
antiAffinity: preferred
users: { alice: 1000 }
passwordSecret: passwords
storage: { claim: data }
shares:
  projects: {}
