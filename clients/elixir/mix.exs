defmodule Quorate.MixProject do
  use Mix.Project

  # OTP 27 and later include JSON. Earlier versions need jiffy, which comes from the system if it is
  # installed (Debian: erlang-jiffy), and otherwise from Hex.
  @json Enum.find([:json, :jiffy], &(:code.which(&1) != :non_existing))

  def project do
    [
      app: :quorate,
      version: "0.8.0",
      elixir: "~> 1.14",
      elixirc_paths: if(Mix.env() == :test, do: ["lib", "test/support"], else: ["lib"]),
      description: "Names, groups and singletons for BEAM processes, kept by a Quorate cluster",
      deps: if(@json, do: [], else: [{:jiffy, "~> 1.1"}]),
      package: [
        licenses: ["MIT", "Apache-2.0"],
        links: %{},
        # The licences are copies, because a symbolic link would dangle in the package.
        files: ~w(lib mix.exs README.md LICENSE-APACHE LICENSE-MIT)
      ]
    ]
  end

  def application do
    [extra_applications: [:logger, :crypto, :ssl] ++ if(@json == :jiffy, do: [:jiffy], else: [])]
  end
end
