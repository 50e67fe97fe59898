# Use these values to try the chart on one machine. All pods share a local volume through the claim `data`.
antiAffinity: preferred
users: { alice: 1000 }
passwordSecret: passwords
storage: { claim: data }
shares:
  projects: {}
